"""Validates the simulated OpenRouter's responses against an extract of its OpenAPI document."""

import http.client
import json
import re
from typing import Any
from urllib.parse import urlsplit

from jsonschema import Draft202012Validator
from referencing import Registry
from referencing.jsonschema import DRAFT202012

from rotator.sandbox.server import Sandbox
from tests.support.schemas.extract import OPENROUTER


class ValidatingClient:
    """A client that validates every response against OpenRouter's OpenAPI document."""

    def __init__(self, sandbox: Sandbox) -> None:
        self.sandbox = sandbox
        self.spec = json.loads(OPENROUTER.read_bytes())
        resource = DRAFT202012.create_resource(self.spec)
        self.registry: Registry[Any] = Registry().with_resource("urn:spec", resource)
        self.validated: set[tuple[str, str, int]] = set()

    def call(
        self, method: str, path: str, body: Any = None, *, key: str | None = "", query: str = ""
    ) -> Any:
        """Send a request, validate the response, and return its decoded body."""
        address = urlsplit(self.sandbox.openrouter_url)
        connection = http.client.HTTPConnection(address.hostname or "", address.port, timeout=60)
        headers = {}
        if key is not None:
            headers["Authorization"] = f"Bearer {key or self.sandbox.management_key}"
        payload = None if body is None else json.dumps(body)
        connection.request(method, address.path + path + query, payload, headers)
        response = connection.getresponse()
        value = json.loads(response.read())
        connection.close()
        self.validate(method, path, response.status, value)
        return value

    def template(self, path: str) -> str:
        """Return the document's path template that matches a path, such as `/keys/{hash}`."""
        if path in self.spec["responses"]:
            return path
        known: list[str] = list(self.spec["responses"])
        return next(
            template
            for template in known
            if re.fullmatch(re.sub(r"\{\w+\}", "[^/]+", template), path)
        )

    def validate(self, method: str, path: str, status: int, value: Any) -> None:
        template = self.template(path)
        responses = self.spec["responses"][template][method.lower()]
        assert str(status) in responses, f"{method} {template} is not known to answer {status}"
        pointer = "/".join(
            part.replace("~", "~0").replace("/", "~1").replace("{", "%7B").replace("}", "%7D")
            for part in ("responses", template, method.lower(), str(status))
        )
        schema = {"$ref": f"urn:spec#/{pointer}"}
        checker = Draft202012Validator.FORMAT_CHECKER
        validator = Draft202012Validator(schema, registry=self.registry, format_checker=checker)
        problems = [f"{error.json_path}: {error.message}" for error in validator.iter_errors(value)]
        assert not problems, (method, template, status, problems)
        self.validated.add((method, template, status))
