"""Runs hooks: a command without a shell, a signed HTTP request, or a message to people."""

from __future__ import annotations

import hashlib
import hmac
import json
import os
import select
import signal
import subprocess
from collections.abc import Callable, Mapping
from contextlib import closing
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from shutil import which
from string import punctuation
from urllib.parse import quote, urlsplit

from rotator import __version__
from rotator.core.target import NOTIFY_HOOK, HookEvent
from rotator.errors import ConfigurationError, TransientError
from rotator.network.connector import TCP_NODELAY, connect
from rotator.network.deadline import DeadlineResponse
from rotator.network.failures import describe_network_error
from rotator.network.sanitize import sanitize_message
from rotator.network.tls import create_tls_context
from rotator.network.urls import parse_host_and_port
from rotator.ports import Clock
from rotator.secret import Secret

SIGNATURE_HEADER = "X-Rotator-Signature"
"""The header with ``sha256=`` and the HMAC of the body, as hex."""

_MAX_STDERR_BYTES = 64 * 1024
"""Bytes that are kept of what a command prints. Its last line says why it failed."""

_NOTIFICATION_TEMPLATES = {
    HookEvent.PUBLISHED: "{target} has a new key\nIt is in {secret}. A program that reads its key only at its start must be "
    "restarted while the old one works.",
    HookEvent.BEFORE_DISABLE: "the old key of {target} is about to be disabled\nRestart what may still have it.",
}

_INHERITED_ENV_VARS = ("PATH", "HOME", "LANG", "DBUS_SESSION_BUS_ADDRESS", "XDG_RUNTIME_DIR")
"""Variables that a command gets from us. All others may hold secrets."""


def describe_missing_program(program: str) -> str:
    """Say that a program cannot be found here, or return nothing. Services and cron have a short PATH."""
    if which(program) is not None:
        return ""
    if "/" in program:
        mode = "this account may not run it: `chmod +x`"
        return mode if os.access(program, os.F_OK) else "there is no such program"
    return "not in the PATH of this process: write its full path"


class _HookConnection(HTTPConnection):
    """An HTTP connection with rotator's connector, and one deadline for the whole response."""

    response_class = DeadlineResponse

    def connect(self) -> None:
        self.sock = connect((self.host, self.port), self.timeout, socket_options=[TCP_NODELAY])


class _HookTlsConnection(HTTPSConnection, _HookConnection):
    """The same with TLS. In this order, `HTTPSConnection` wraps the socket of `_HookConnection`."""


@dataclass(frozen=True, slots=True)
class Hook:
    """One ``[[hook]]``.

    Attributes:
        on: the event.
        targets: patterns of the names that it is for, such as ``customers/*``.
        timeout: seconds that it may take.
        call: a program and its arguments, where to send a request, or "notify".
        secret: reads the key of the signature, or None for no signature.
        clock: to end a command that takes too long.
        notify: sends people a title and a text.
    """

    on: HookEvent
    targets: tuple[str, ...]
    timeout: float
    call: tuple[str, ...] | str
    secret: Callable[[], Secret] | None = None
    clock: Clock = field(kw_only=True)
    notify: Callable[[str, str], object] | None = None

    def applies_to(self, target: str) -> bool:
        return any(fnmatchcase(target, each) for each in self.targets)

    def run(self, facts: Mapping[str, str]) -> None:
        """Run it.

        Raises:
            Transient: it failed or took too long.
        """
        if self.call == NOTIFY_HOOK and self.notify is not None:
            title, text = _NOTIFICATION_TEMPLATES[self.on].format_map(facts).splitlines()
            self.notify(f"rotator: {title}", text)
        elif isinstance(self.call, str):
            self._call_webhook(self.call, facts)
        else:
            self._run_command(self.call, facts)

    def _run_command(self, command: tuple[str, ...], facts: Mapping[str, str]) -> None:
        own = {name: os.environ[name] for name in _INHERITED_ENV_VARS if name in os.environ}
        environment = own | {f"ROTATOR_{name.upper()}": value for name, value in facts.items()}
        name = command[0]
        try:
            with subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.PIPE,
                env=environment,
                start_new_session=True,
            ) as process:
                errors = self._wait_and_read_stderr(process)
        except subprocess.TimeoutExpired:
            raise TransientError("hook", name, f"not done after {self.timeout:.0f} s") from None
        except OSError as error:
            told = describe_missing_program(name) or error.strerror or type(error).__name__
            raise TransientError("hook", name, told) from None
        if process.returncode != 0:
            lines = errors.decode(errors="replace").strip().splitlines() or [""]
            told = f"exit code {process.returncode}: {sanitize_message(lines[-1])}".rstrip(": ")
            raise TransientError("hook", name, told)

    def _wait_and_read_stderr(self, process: subprocess.Popen[bytes]) -> bytes:
        """Wait for a command, and return the end of its standard error.

        One that hangs ends with its children. It may also be done while a service that it started
        keeps the pipe.
        """
        assert process.stderr is not None
        pipe, errors = process.stderr.fileno(), b""
        deadline = self.clock.monotonic() + self.timeout
        news = select.poll()
        news.register(pipe)
        try:
            while (left := deadline - self.clock.monotonic()) > 0:
                is_done = process.poll() is not None
                if not news.poll(0 if is_done else 50):
                    if is_done:
                        break
                elif piece := os.read(pipe, _MAX_STDERR_BYTES):
                    errors = (errors + piece)[-_MAX_STDERR_BYTES:]
                else:
                    process.wait(left)
                    break
            if process.poll() is None:
                raise subprocess.TimeoutExpired(process.args, self.timeout)
            return errors
        finally:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)

    def _call_webhook(self, url: str, facts: Mapping[str, str]) -> None:
        body, host = json.dumps(facts).encode(), urlsplit(url).hostname or ""
        headers = {"Content-Type": "application/json", "User-Agent": f"rotator/{__version__}"}
        if self.secret is not None:
            try:
                key = self.secret().reveal().encode()
            except ConfigurationError as error:
                raise TransientError("hook", host, str(error)) from None
            digest = hmac.new(key, body, hashlib.sha256).hexdigest()
            headers[SIGNATURE_HEADER] = f"sha256={digest}"
        try:
            status = self._post_request(url, body, headers)
        except (OSError, HTTPException) as error:  # the rest of a URL is often a password
            told = describe_network_error(error, self.timeout, host)
            raise TransientError("hook", "request", told) from None
        if not 200 <= status < 300:  # a redirect is none either: the facts would not be sent along
            raise TransientError("hook", host, f"HTTP {status}")

    def _post_request(self, url: str, body: bytes, headers: Mapping[str, str]) -> int:
        """Send a request, and return the status of its answer. No proxy is used.

        Raises:
            OSError, HTTPException: there was no answer within the time-out, however slowly it came.
        """
        parts, ends = urlsplit(url), self.clock.monotonic() + self.timeout
        host, port = parse_host_and_port(url)
        connection = _HookConnection(host, port, self.timeout)
        if parts.scheme == "https":
            context = create_tls_context(None)
            connection = _HookTlsConnection(host, port, timeout=self.timeout, context=context)
        with closing(connection):
            connection.connect()
            connection.sock.settimeout(max(0.001, ends - self.clock.monotonic()))
            query = f"?{parts.query}" if parts.query else ""
            # http.client rejects spaces and non-ASCII characters. Existing escapes stay as they are.
            target = quote(f"{parts.path or '/'}{query}", safe=punctuation)
            connection.request("POST", target, body, dict(headers))
            return connection.getresponse().status


class ConfiguredHooks:
    """`rotator.ports.Hooks` for what the configuration names."""

    def __init__(self, hooks: tuple[Hook, ...] = ()) -> None:
        self._hooks = hooks

    def events(self, target: str) -> frozenset[HookEvent]:
        return frozenset(each.on for each in self._hooks if each.applies_to(target))

    def run(self, event: HookEvent, target: str, facts: Mapping[str, str]) -> None:
        for hook in self._hooks:
            if hook.on is event and hook.applies_to(target):
                hook.run(facts)
