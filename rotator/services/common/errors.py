"""The errors that end a service early although nothing has failed."""

from rotator.errors import ConfigurationError


class InvalidRequestError(Exception):
    """The request is invalid, for example because it names an unknown target."""


class CancelledError(Exception):
    """The operator declined a confirmation."""


class ChangeRefusedError(ConfigurationError):
    """The request cannot be carried out, and nothing was changed. Each problem has a next step."""

    def __init__(self, *problems: str) -> None:
        super().__init__((*problems, "nothing was changed"))
