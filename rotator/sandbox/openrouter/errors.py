"""Error responses of the simulated API."""

from collections.abc import Mapping
from typing import Any

from starlette.responses import JSONResponse, Response

USER = "user_sandbox"


class ApiError(Exception):
    """An error response of the API."""

    def __init__(
        self,
        status: int,
        message: str,
        metadata: Mapping[str, Any] | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> None:
        super().__init__(status, message)
        self.status = status
        self.message = message
        self.metadata = metadata
        self.headers = headers

    def body(self) -> dict[str, Any]:
        """Return the JSON body in OpenRouter's error format."""
        error: dict[str, Any] = {"code": self.status, "message": self.message}
        if self.metadata is not None:
            error["metadata"] = dict(self.metadata)
        return {"error": error, "user_id": USER}

    def response(self) -> Response:
        """Return this error as a JSON response with its status and headers."""
        return JSONResponse(self.body(), self.status, self.headers)
