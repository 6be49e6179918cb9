"""The table of the API's routes, which drives routing, validation and the OpenAPI document."""

import re
from collections.abc import Mapping
from typing import Any
from urllib.parse import parse_qsl

import msgspec

from rotator.core.customers.requests import RefusalCode, RefusalError
from rotator.structs import Frozen
from rotator.web.api import schemas

MAX_BODY_BYTES = 4096

ERRORS: Mapping[RefusalCode, tuple[int, str]] = {
    "invalid_request": (400, "A field or parameter is unknown, missing or invalid."),
    "unauthorized": (401, "The token is missing or wrong."),
    "not_found": (404, "The route does not exist, or the token cannot reach the group."),
    "unknown_customer": (404, "The group has no such customer."),
    "unknown_key": (404, "The customer has had no key with this hash."),
    "method_not_allowed": (405, "The path has other methods."),
    "customer_exists": (409, "The customer exists, and was not changed."),
    "id_reused": (409, "The id was already used with other parameters."),
    "plan_mismatch": (409, "The customer's plan does not take this kind of payment."),
    "insufficient_credit": (409, "The refund exceeds the unspent credit. Its id stays unused."),
    "credit_would_be_lost": (
        409,
        "The request would erase paid credit, and needs `discard_credit`.",
    ),
    "no_key": (409, "The customer is not active, or has no key yet."),
    "list_full": (409, "The group needs another customer list."),
    "needs_operator": (409, "An operator has to correct the customer's settings first."),
    "invalid_id": (
        422,
        "The id is invalid, or differs from another only in case or leading zeros.",
    ),
    "unknown_plan": (422, "The group has no such plan."),
    "above_max_limit": (422, "The limit would exceed the group's `max_limit`."),
    "too_many_requests": (429, "Too many requests are in progress. Repeat the request."),
    "internal_error": (500, "rotator has a defect, and its log has the details."),
    "unavailable": (503, "The request may or may not be saved. Repeat it."),
}
"""The status and the meaning of each error."""

_COMMON_ERRORS: tuple[RefusalCode, ...] = (
    *("invalid_request", "unauthorized", "not_found"),
    *("too_many_requests", "internal_error", "unavailable"),
)


class Route(Frozen):
    """One operation. `input` is the query of a GET, and otherwise the body."""

    name: str
    method: str
    path: str
    summary: str
    errors: tuple[RefusalCode, ...] = ()
    input: type[schemas.Input] = schemas.Input
    output: type[Frozen] = schemas.Customer
    status: int = 200

    def match(self, raw_path: str) -> re.Match[str] | None:
        return re.fullmatch(re.sub(r"{(\w+)}", r"(?P<\1>[^/]+)", self.path), raw_path)

    def parse(self, query: str, body: bytes) -> Any:
        """Return the validated input. Raises `RefusalError`."""
        parameters = dict(pairs := parse_qsl(query, keep_blank_values=True))
        if len(body) > MAX_BODY_BYTES:
            raise RefusalError("invalid_request", f"the body exceeds {MAX_BODY_BYTES} bytes")
        if len(parameters) < len(pairs) or (pairs and self.method != "GET"):
            raise RefusalError("invalid_request", "a query parameter is repeated or unknown")
        try:
            if self.method == "GET":
                return msgspec.convert(parameters, self.input, strict=False)
            return msgspec.json.decode(body, type=self.input)
        except ValueError as error:
            message = f"{error}; /v1/openapi.json describes the input of {self.name}"
            raise RefusalError("invalid_request", message) from None


_ALL = "/v1/groups/{group}/customers"
_ONE = _ALL + "/{id}"
_CHANGE: tuple[RefusalCode, ...] = ("unknown_customer", "needs_operator", "list_full")
_PAYMENT: tuple[RefusalCode, ...] = (*_CHANGE, "id_reused", "plan_mismatch", "above_max_limit")

ROUTES = (
    Route("listCustomers", "GET", _ALL, "List the customers", input=schemas.PageQuery, output=schemas.Page),
    Route(
        "createCustomer", "POST", _ALL, "Create a customer and a key",
        ("customer_exists", "list_full", "invalid_id", "unknown_plan", "above_max_limit"),
        schemas.NewCustomer, status=201,
    ),
    Route("getCustomer", "GET", _ONE, "Read a customer", ("unknown_customer",)),
    Route(
        "updateCustomer", "PATCH", _ONE, "Change a customer's state, plan or schedule",
        (*_CHANGE, "credit_would_be_lost", "unknown_plan", "above_max_limit"),
        schemas.CustomerUpdate,
    ),
    Route("getKey", "GET", f"{_ONE}/key", "Read a customer's key", ("unknown_customer", "no_key"), output=schemas.Key),
    Route(
        "replaceKey", "POST", f"{_ONE}/key/replace", "Replace a key once, and revoke it",
        (*_CHANGE, "unknown_key"), schemas.KeyReplacement,
    ),
    Route(
        "addCredit", "POST", f"{_ONE}/credits", "Add paid credit",
        (*_PAYMENT, "credit_would_be_lost", "unknown_plan"), schemas.Credit,
    ),
    Route(
        "addRefund", "POST", f"{_ONE}/refunds", "Remove unspent paid credit",
        (*_PAYMENT, "insufficient_credit"), schemas.Refund,
    ),
    Route(
        "addRefill", "POST", f"{_ONE}/refills", "Renew the allowance",
        (*_PAYMENT, "credit_would_be_lost"), schemas.Refill,
    ),
)  # fmt: skip

_PATH_PARAMETERS = {"group": "One of `http.api.groups`.", "id": "The customer's id."}


def encode_json(document: object) -> bytes:
    return msgspec.json.encode(document)


def build_openapi() -> dict[str, Any]:
    """Return the OpenAPI 3.1 document."""
    bodies = (route.input for route in ROUTES if route.method != "GET")
    types = [*bodies, *(route.output for route in ROUTES), schemas.Error]
    _, components = msgspec.json.schema_components(
        types, ref_template="#/components/schemas/{name}"
    )
    paths: dict[str, dict[str, Any]] = {}
    for route in ROUTES:
        paths.setdefault(route.path, {})[route.method.lower()] = _describe_operation(route)
    description = "Every request is safe to repeat. `rotator docs customer-signup` has the guide."
    return {
        "openapi": "3.1.0",
        "info": {"title": "rotator's customer API", "version": "1", "description": description},
        "paths": paths,
        "security": [{"token": []}],
        "components": {
            "schemas": components,
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
        },
    }


def _describe_operation(route: Route) -> dict[str, Any]:
    responses = {str(route.status): _describe_body(route.output, "The request has succeeded.")}
    if route.output is schemas.Customer:
        responses["202"] = _describe_body(route.output, "A change is saved, but not in effect.")
    for code in (*_COMMON_ERRORS, *route.errors):
        status, meaning = ERRORS[code]
        response = responses.setdefault(str(status), _describe_body(schemas.Error, ""))
        response["description"] += f"* `{code}`: {meaning}\n"
    parameters = [
        {
            "name": name,
            "in": "path",
            "required": True,
            "description": text,
            "schema": {"type": "string"},
        }
        for name, text in _PATH_PARAMETERS.items()
        if f"{{{name}}}" in route.path
    ]
    operation = {"operationId": route.name, "summary": route.summary, "parameters": parameters}
    if route.method == "GET":
        query = msgspec.json.schema(route.input)["$defs"][route.input.__name__]["properties"]
        parameters += (
            {"name": name, "in": "query", "description": schema["description"], "schema": schema}
            for name, schema in query.items()
        )
        return operation | {"responses": responses}
    body = _describe_body(route.input, route.input.__doc__ or "") | {"required": True}
    return operation | {"requestBody": body, "responses": responses}


def _describe_body(body: type[Frozen], description: str) -> dict[str, Any]:
    schema = {"$ref": f"#/components/schemas/{body.__name__}"}
    return {"description": description, "content": {"application/json": {"schema": schema}}}
