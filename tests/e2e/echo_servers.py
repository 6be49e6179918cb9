"""Malformed responses that echo secrets, and a search for those secrets in rotator's output.

`EchoInterceptor` runs in both proxies. It forwards every request, and corrupts the responses of one
route. There are as many targets as kinds of corruption, and the n-th target gets the n-th kind, so
that one process sees all kinds. A corrupted response contains the request and the real response,
including the plaintext of new keys.
"""

import itertools
import json
import threading
from collections import Counter
from collections.abc import Iterable, Iterator
from copy import replace
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import quote

from rotator.core.keys.marker import parse_marker
from tests.support.network.proxy import Forward, Request, Response, digest
from tests.support.processes.harness import Installation
from tests.support.secret_fragments import fragments

ANYWHERE = "anywhere"
"""A route name that matches all routes. One in `CORRUPT_ONE_IN` responses is then corrupted."""

CORRUPT_ONE_IN = 7


_ECHO_COUNTER = itertools.count()


def _echo_text(request: Request, response: Response) -> str:
    """Return the contents of a request and its response.

    The parts with secrets come first, and take turns in leading, because rotator truncates long
    messages.
    """
    headers = request.headers
    bare = [
        request.bearer or headers.get("x-vault-token", ""),
        request.body.decode("utf-8", "replace"),
        response.body.decode("utf-8", "replace"),
        " ".join(_long_strings(response.json)),
    ]
    first = next(_ECHO_COUNTER) % len(bare)
    lines = [f"{request.method} {request.path}", *(f"{name}: {headers[name]}" for name in headers)]
    return "\n".join([*bare[first:], *bare[:first], *lines])


def _long_strings(document: Any) -> Iterator[str]:
    """Yield the strings in a JSON document that are long enough to be secrets."""
    if isinstance(document, dict):
        document = list(document.values())
    if isinstance(document, list):
        for value in document:
            yield from _long_strings(value)
    elif isinstance(document, str) and len(document) > 32:
        yield document


def _json_error(status: int) -> Any:
    def corrupt(request: Request, response: Response) -> Response:
        echoed = _echo_text(request, response)
        body = {
            "error": {"message": echoed, "code": status, "metadata": {"raw": echoed}},
            "errors": [echoed],
        }
        headers = {"Content-Type": "application/json", "X-Echo": quote(echoed)[:8000]}
        if status == 429:
            headers["Retry-After"] = "1"
        return Response(status, headers, json.dumps(body).encode())

    return corrupt


def _html(request: Request, response: Response) -> Response:
    page = f"<html><head><title>{_echo_text(request, response)}</title></head></html>"
    return Response(502, {"Content-Type": "text/html"}, page.encode())


def _redirect(request: Request, response: Response) -> Response:
    location = f"http://127.0.0.1:9/elsewhere?said={quote(_echo_text(request, response))}"
    return Response(302, {"Location": location[:8000], "Content-Type": "text/plain"}, b"")


def _truncated(request: Request, response: Response) -> Response:
    return replace(response, cut=max(1, len(response.body) - 2))


def _no_json(request: Request, response: Response) -> Response:
    return replace(response, body=_echo_text(request, response).encode())


def _wrong_schema(request: Request, response: Response) -> Response:
    echoed = _echo_text(request, response)
    data = {"hash": echoed, "name": [echoed], "keys": echoed, "metadata": echoed, "data": echoed}
    return replace(
        response, body=json.dumps({"data": data, "key": echoed, "auth": echoed}).encode()
    )


def _bad_status_line(request: Request, response: Response) -> Response:
    echoed = quote(_echo_text(request, response), safe=" :.-")[:6000]
    return replace(response, start=f"HTTP/1.1 {echoed}")


def _echo_in_reason_phrase(request: Request, response: Response) -> Response:
    echoed = quote(_echo_text(request, response), safe=" :.-")[:6000]
    return replace(response, status=500, start=f"HTTP/1.1 500 {echoed}")


CORRUPTIONS = {
    "400": _json_error(400),
    "403": _json_error(403),
    "404": _json_error(404),
    "409": _json_error(409),
    "429": _json_error(429),
    "500": _json_error(500),
    "html": _html,
    "redirect": _redirect,
    "truncated": _truncated,
    "no json": _no_json,
    "other shape": _wrong_schema,
    "bad start": _bad_status_line,
    "reason": _echo_in_reason_phrase,
}
"""The kinds of corruption, by name."""

TARGETS = tuple(f"spoilt-{kind.replace(' ', '-')}" for kind in CORRUPTIONS)


@dataclass(slots=True)
class EchoInterceptor:
    """Interceptor for both proxies of an installation, which corrupts responses.

    Attributes:
        management_key: the key that rotator is given, and the sandbox's key that replaces it.
        mask: whether new keys are returned in a format that no redaction pattern matches.
        route: the route whose responses are corrupted, or None.
        counts: how often each kind of corruption was applied, by route and kind.
        secrets: everything that must not appear in rotator's output.
    """

    management_key: tuple[str, str]
    mask: bool
    route: str | None = None
    counts: Counter[tuple[str, str]] = field(default_factory=Counter)
    secrets: set[str] = field(default_factory=set)
    _target_by_hash: dict[str, str] = field(default_factory=dict)
    _real_keys: dict[str, str] = field(default_factory=dict)
    _kinds: Iterator[str] = field(default_factory=lambda: itertools.cycle(CORRUPTIONS))
    _count: Iterator[int] = field(default_factory=itertools.count)
    _lock: threading.Lock = field(default_factory=threading.Lock)

    def __call__(self, request: Request, forward: Forward) -> Response | None:
        response = self._record_secrets(request, forward(self._with_real_key(request)))
        route, target = self._classify(request)
        if route is None or self.route not in (route, ANYWHERE):
            return response
        with self._lock:
            if self.route == ANYWHERE:
                kind = next(self._kinds) if next(self._count) % CORRUPT_ONE_IN == 0 else None
            else:
                kind = list(CORRUPTIONS)[TARGETS.index(target)] if target else next(self._kinds)
            if kind is None:
                return response
            self.counts[self.route, kind] += 1
        corrupted: Response = CORRUPTIONS[kind](request, response)
        return corrupted

    def _with_real_key(self, request: Request) -> Request:
        """Replace a disguised bearer token with the key that the sandbox knows."""
        bearer = request.bearer
        valid_key, theirs = self.management_key
        real = theirs if bearer == valid_key else self._real_keys.get(bearer or "")
        if real is None:
            return request
        return replace(request, headers=request.headers | {"authorization": f"Bearer {real}"})

    def _record_secrets(self, request: Request, response: Response) -> Response:
        """Record the secrets in a response and each new key's target, and disguise new keys."""
        body = response.json
        if request.method == "POST" and request.route.endswith("/api/v1/keys"):
            if response.status != 201:
                return response
            plain, key_hash = body["key"], body["data"]["hash"]
            marker = parse_marker(body["data"]["name"])
            assert marker is not None
            shown = f"unknown-kind-{plain[::-1]}" if self.mask else plain
            with self._lock:
                self.secrets |= {plain, shown}
                self._target_by_hash[key_hash] = self._target_by_hash[digest(shown)] = marker.target
                self._real_keys[shown] = plain
            return replace(response, body=json.dumps(body | {"key": shown}).encode())
        if request.route.endswith("/login") and response.status == 200:
            with self._lock:
                self.secrets.add(body["auth"]["client_token"])
        return response

    def _classify(self, request: Request) -> tuple[str | None, str | None]:
        """Return the name of a request's route, and the target that the request concerns."""
        last = request.route.rpartition("/")[2]
        target = last if last in TARGETS else None
        match request.method, request.route.split("/")[1:]:
            case "GET", ["api", "v1", "keys"]:
                return "list", None
            case "POST", ["api", "v1", "keys"]:
                marker = parse_marker(request.json["name"])
                return "mint", marker.target if marker is not None else None
            case "GET", ["api", "v1", "key"]:
                bearer = request.bearer or ""
                if bearer == self.management_key[0]:
                    return "whoami", None
                return "verify", self._target_by_hash.get(digest(bearer))
            case method, ["api", "v1", "keys", key_hash]:
                name = {"GET": "look", "PATCH": "disable", "DELETE": "delete"}[method]
                return name, self._target_by_hash.get(key_hash)
            case "GET", ["v1", "secret", "data", _, "state", *_]:
                return ("ledger read" if target else "installation"), target
            case "POST" | "PUT", ["v1", "secret", "data", _, "state", *_]:
                return "ledger write", target
            case "GET", ["v1", "secret", "metadata", *_]:
                return "metadata", target
            case "GET", ["v1", "secret", "data", _, "apps", _]:
                return "read", target
            case "POST" | "PUT", ["v1", "secret", "data", _, "apps", _]:
                return "publish", target
            case _, ["v1", "auth", _, "login"]:
                return "login", None
            case _, ["v1", "auth", "token", *_]:
                return "token", None
            case _, ["v1", "sys", name, *_]:
                return name, None
        return None, None


def unapplied_corruptions(echo: EchoInterceptor, route: str) -> set[str]:
    """Return the kinds of corruption that have not yet been applied to a route."""
    return set(CORRUPTIONS) - {kind for name, kind in echo.counts if name == route}


def find_leaks(secrets: Iterable[str], texts: dict[str, str]) -> list[str]:
    """Return the name and the line of each text that leaks a secret, with the leak masked.

    Each text is scanned once regardless of the number of secrets, because logs have megabytes.
    """
    secret_by_fragment = {fragment: secret for secret in secrets for fragment in fragments(secret)}
    results = []
    for name, text in texts.items():
        leaked: dict[str, str] = {}
        for length in {len(fragment) for fragment in secret_by_fragment}:
            for start in range(len(text) - length + 1):
                fragment = text[start : start + length]
                if fragment in secret_by_fragment:
                    leaked.setdefault(secret_by_fragment[fragment], fragment)
        for hit in leaked.values():
            line = next(line for line in text.splitlines() if hit in line)
            results.append(f"{name}: {line.replace(hit, '<SECRET>')[:1500]}")
    return results


def everything_written(installation: Installation) -> dict[str, str]:
    """Return everything that an installation wrote: output, audit trail, state and key names."""
    texts = {
        str(path.relative_to(installation.folder)): path.read_text(
            encoding="utf-8", errors="replace"
        )
        for path in sorted(Path(installation.folder).iterdir())
        if path.name != "config.toml"
    }
    for target in installation.targets:
        texts[f"ledger of {target}"] = json.dumps(installation.ledger(target))
    texts["installation"] = json.dumps(
        installation.read(f"{installation.instance}/state/installation")
    )
    texts["names of keys"] = json.dumps([key.name for key in installation.minted()])
    return texts
