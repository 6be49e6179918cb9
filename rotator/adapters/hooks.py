"""Runs hooks. A hook is a command (run without a shell), a signed webhook or a notification."""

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
from pathlib import Path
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
"""The webhook header that contains ``sha256=`` and the hex HMAC of the body."""

_MAX_STDERR_BYTES = 64 * 1024
"""How much of the end of a command's standard error is kept. Its last line explains a failure."""

_NOTIFICATION_TEMPLATES = {
    HookEvent.PUBLISHED: "{target} has a new key\nThe key is in {secret}. Restart applications that read their key only at "
    "startup, before the old key is disabled.",
    HookEvent.BEFORE_DISABLE: "the old key of {target} is about to be disabled\nRestart any application that may still use it.",
}

_INHERITED_ENV_VARS = ("PATH", "HOME", "LANG", "DBUS_SESSION_BUS_ADDRESS", "XDG_RUNTIME_DIR")
"""The environment variables that a command inherits. Any other variable may contain a secret."""


def describe_missing_program(program: str) -> str:
    """Return why a program cannot be run, or "" if it is found and executable.

    A common cause is the short PATH of systemd services and cron jobs.
    """
    if which(program) is not None:
        return ""
    if "/" in program:
        not_executable = "not executable by this user: run `chmod +x` on it"
        return not_executable if os.access(program, os.F_OK) else "there is no such program"
    return "not in the PATH of this process: use its full path"


class _HookConnection(HTTPConnection):
    """An HTTP connection with rotator's connector, and one deadline for the whole response."""

    response_class = DeadlineResponse

    def connect(self) -> None:
        self.sock = connect((self.host, self.port), self.timeout, socket_options=[TCP_NODELAY])


class _HookTlsConnection(HTTPSConnection, _HookConnection):
    """The TLS variant. With this base order, `HTTPSConnection` wraps `_HookConnection`'s socket."""


@dataclass(frozen=True, slots=True)
class Hook:
    """One ``[[hook]]`` of the configuration.

    Attributes:
        on: the event that triggers the hook.
        targets: glob patterns of the target names to which it applies, such as ``customers/*``.
        timeout: the timeout in seconds.
        call: a command with its arguments, a webhook URL, or "notify".
        secret: returns the key that signs a webhook; None for an unsigned webhook.
        clock: measures the timeout.
        notify: sends a notification, given its title and text.
    """

    on: HookEvent
    targets: tuple[str, ...]
    timeout: float
    call: tuple[str, ...] | str
    secret: Callable[[], Secret] | None = None
    clock: Clock = field(kw_only=True)
    notify: Callable[[str, str], object] | None = None

    def applies_to(self, target: str) -> bool:
        """Return whether the target's name matches one of the hook's glob patterns."""
        return any(fnmatchcase(target, pattern) for pattern in self.targets)

    def run(self, facts: Mapping[str, str]) -> None:
        """Run the hook, passing it `facts` about the event.

        Raises:
            TransientError: the hook failed or timed out.
        """
        if self.call == NOTIFY_HOOK and self.notify is not None:
            location = {"secret": facts["file"]} if "file" in facts else {}
            message = _NOTIFICATION_TEMPLATES[self.on].format_map({**facts, **location})
            title, _, text = message.partition("\n")
            self.notify(f"rotator: {title}", text)
        elif isinstance(self.call, str):
            self._call_webhook(self.call, facts)
        else:
            self._run_command(self.call, facts)

    def _run_command(self, command: tuple[str, ...], facts: Mapping[str, str]) -> None:
        """Run a command with a minimal environment, plus a ``ROTATOR_*`` variable per fact.

        Raises `TransientError` if the command cannot start, times out or exits with an error.
        """
        inherited = {name: os.environ[name] for name in _INHERITED_ENV_VARS if name in os.environ}
        environment = inherited | {
            f"ROTATOR_{name.upper()}": value for name, value in facts.items()
        }
        name = command[0]
        try:
            with subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.PIPE,
                env=environment,
                start_new_session=True,  # so that a timeout can kill its children too
            ) as process:
                stderr = self._wait_and_read_stderr(process)
        except subprocess.TimeoutExpired:
            raise TransientError("hook", name, f"timed out after {self.timeout:.0f} s") from None
        except OSError as error:
            detail = describe_missing_program(name) or error.strerror or type(error).__name__
            raise TransientError("hook", name, detail) from None
        if process.returncode != 0:
            lines = stderr.decode(errors="replace").strip().splitlines() or [""]
            detail = f"exit code {process.returncode}: {sanitize_message(lines[-1])}".rstrip(": ")
            raise TransientError("hook", name, detail)

    def _wait_and_read_stderr(self, process: subprocess.Popen[bytes]) -> bytes:
        """Wait for a command to exit, and return the end of its standard error.

        On timeout, the command and its children are killed. This does not wait for the pipe to
        close, because a service that the command started may keep the pipe open.

        Raises:
            subprocess.TimeoutExpired: the command did not exit in time.
        """
        assert process.stderr is not None
        pipe, stderr = process.stderr.fileno(), b""
        deadline = self.clock.monotonic() + self.timeout
        poller = select.poll()
        poller.register(pipe)
        try:
            while (remaining := deadline - self.clock.monotonic()) > 0:
                # Check for the exit before polling the pipe, so that the last output is not lost.
                has_exited = process.poll() is not None
                if not poller.poll(0 if has_exited else 50):
                    if has_exited:
                        break
                elif chunk := os.read(pipe, _MAX_STDERR_BYTES):
                    stderr = (stderr + chunk)[-_MAX_STDERR_BYTES:]
                else:
                    process.wait(remaining)
                    break
            if process.poll() is None:
                raise subprocess.TimeoutExpired(process.args, self.timeout)
            return stderr
        finally:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)

    def _call_webhook(self, url: str, facts: Mapping[str, str]) -> None:
        """POST the facts as JSON, signed if the hook has a secret. Only a 2xx is a success."""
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
        except (OSError, HTTPException) as error:
            # Name only the host, because the rest of a webhook URL is often a credential.
            detail = describe_network_error(error, self.timeout, host)
            raise TransientError("hook", "request", detail) from None
        # A redirect is a failure too, because following it would drop the request body.
        if not 200 <= status < 300:
            raise TransientError("hook", host, f"HTTP {status}")

    def _post_request(self, url: str, body: bytes, headers: Mapping[str, str]) -> int:
        """Send a POST request without a proxy, and return the response's status.

        Raises:
            OSError, HTTPException: the request failed, or the response did not arrive within the
                timeout. A response that trickles in does not extend the timeout.
        """
        parts, deadline = urlsplit(url), self.clock.monotonic() + self.timeout
        host, port = parse_host_and_port(url)
        connection = _HookConnection(host, port, self.timeout)
        if parts.scheme == "https":
            context = create_tls_context(None)
            connection = _HookTlsConnection(host, port, timeout=self.timeout, context=context)
        with closing(connection):
            connection.connect()
            connection.sock.settimeout(max(0.001, deadline - self.clock.monotonic()))
            query = f"?{parts.query}" if parts.query else ""
            # http.client rejects spaces and non-ASCII characters. Existing escapes are kept.
            target = quote(f"{parts.path or '/'}{query}", safe=punctuation)
            connection.request("POST", target, body, dict(headers))
            return connection.getresponse().status


class ConfiguredHooks:
    """Implements `rotator.ports.Hooks` with the hooks of the configuration."""

    def __init__(
        self,
        hooks: tuple[Hook, ...] = (),
        locate_file: Callable[[str], Path | None] = lambda _: None,
    ) -> None:
        """Use hooks. `locate_file` returns the file of a secret, if the store has files."""
        self._hooks = hooks
        self._locate_file = locate_file

    def events(self, target: str) -> frozenset[HookEvent]:
        """Return the events for which a target has hooks."""
        return frozenset(hook.on for hook in self._hooks if hook.applies_to(target))

    def run(self, event: HookEvent, target: str, facts: Mapping[str, str]) -> None:
        """Run a target's hooks for an event in order. The first failure raises `TransientError`.

        If the secret in `facts` has a file, its path is added as the fact ``file``.
        """
        if "secret" in facts and (file := self._locate_file(facts["secret"])) is not None:
            facts = {**facts, "file": str(file)}
        for hook in self._hooks:
            if hook.on is event and hook.applies_to(target):
                hook.run(facts)
