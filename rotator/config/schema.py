"""The tables of the configuration file, with every key and its default.

A model checks its own settings. `rotator.config.validation` checks those that depend on each other.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from math import inf, isfinite
from pathlib import Path
from typing import Annotated, Any, ClassVar, Literal, Self
from zoneinfo import ZoneInfo

from pydantic import (
    BaseModel,
    ConfigDict,
    Discriminator,
    Field,
    PlainValidator,
    StrictBool,
    StrictInt,
    Tag,
    model_validator,
)

from rotator.config import parsers
from rotator.core.scheduling.durations import LEGAL, parse_duration
from rotator.core.target import NEVER, NO_END, AtMost, Blackout, SecretRef, Window

SERVICE_ACCOUNT_TOKEN = Path("/var/run/secrets/kubernetes.io/serviceaccount/token")
"""Where Kubernetes puts a pod's own token by default.

https://kubernetes.io/docs/tasks/configure-pod-container/configure-service-account/
"""

SHORTEST_HEARTBEAT = timedelta(milliseconds=100)

LONGEST_HEARTBEAT = timedelta(minutes=1)
"""The alert on a stuck loop waits for three of these."""


@dataclass(frozen=True, slots=True)
class Listen:
    host: str
    port: int


_LONGEST_CRON = 1000

_READY = (timedelta, Path, ZoneInfo, SecretRef, Window, Blackout, Listen, type(None))


def reads(reader: Callable[[str], Any], example: str) -> PlainValidator:
    """Return a validator that hands text to a reader, and refuses other TOML values."""

    def read(value: object) -> Any:
        if isinstance(value, _READY):
            return value
        if not isinstance(value, str):
            raise ValueError(f'must be text in quotes, as in "{example}"')  # noqa: TRY004 - pydantic's way
        return reader(value)

    return PlainValidator(read)


def _duration(value: str) -> timedelta:
    try:
        return parse_duration(value)
    except ValueError as error:
        raise ValueError(f"{error}" if LEGAL in str(error) else f"{error} ({LEGAL})") from None


def _positive(value: str) -> timedelta:
    duration = _duration(value)
    if not duration:
        raise ValueError('must be longer than zero, as in "1s"')
    return duration


def lifetime(value: str) -> timedelta:
    """Return a duration, or that there is no end."""
    return NO_END if value == NEVER else _positive(value)


def _heartbeat(value: str) -> timedelta:
    duration = _positive(value)
    if not SHORTEST_HEARTBEAT <= duration <= LONGEST_HEARTBEAT:
        raise ValueError("must be at least 100ms and at most 1m")
    return duration


def at_most(value: object) -> AtMost:
    help_text = f'must be a share such as "10%", or a number of targets, at least {AtMost.LEAST}'
    if isinstance(value, int) and not isinstance(value, bool) and value >= AtMost.LEAST:
        return AtMost(count=value)
    if isinstance(value, str) and value.endswith("%"):
        try:
            share = float(value[:-1]) / 100
        except ValueError:
            raise ValueError(help_text) from None
        if 0 < share <= 1:
            return AtMost(share=share)
    raise ValueError(help_text)


def money(value: object) -> float:
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise ValueError("must be a number of US dollars, as in 50.0")  # noqa: TRY004 - pydantic's way
    try:
        amount = float(value)
    except OverflowError:  # a whole number of more than 308 digits
        amount = inf
    if not isfinite(amount) or amount < 0:
        raise ValueError("must be a finite number of US dollars, zero or more")
    return amount


def _audit_path(value: str) -> Path | None:
    return None if value == "-" else parsers.absolute_path(value)


def one_line_cron(value: str) -> str:
    if len(value) > _LONGEST_CRON:
        raise ValueError(
            f"must have at most {_LONGEST_CRON} characters; write */5 instead of a long list"
        )
    return " ".join(value.split())


Duration = Annotated[timedelta, reads(_duration, "1h30m")]
Positive = Annotated[timedelta, reads(_positive, "1h30m")]
Text = Annotated[str, reads(parsers.plain, "text")]
Name = Annotated[str, reads(parsers.name, "prod")]
Url = Annotated[str, reads(parsers.url, "https://vault.example.com:8200")]
File = Annotated[Path, reads(parsers.absolute_path, "/etc/rotator/ca.pem")]
Mount = Annotated[str, reads(parsers.mount, "approle")]
VaultPath = Annotated[str, reads(parsers.vault_path, "secret/apps/billing")]


class Table(BaseModel):
    """One table of the file. Unknown keys are errors, and errors never show a value.

    ``make docs`` writes the text below a key into ``docs/configuration.md``. A key without one is as the
    first of its name.
    """

    model_config = ConfigDict(
        extra="forbid", frozen=True, hide_input_in_errors=True, defer_build=True
    )

    without_effect: ClassVar[frozenset[str]] = frozenset()
    """Keys of earlier releases that do nothing any more. They cause a warning, whatever their value."""


class SecretSource(Table):
    """A reference to a secret, never the secret itself. Exactly one key is set."""

    file: File | None = None
    env: Annotated[str, reads(parsers.environment_name, "MANAGEMENT_KEY")] | None = None
    credential: Annotated[str, reads(parsers.credential_name, "management-key")] | None = None
    vault: (
        Annotated[SecretRef, reads(parsers.vault_field, "rotator/root#management_key")] | None
    ) = None

    @model_validator(mode="before")
    @classmethod
    def _refuse_plaintext(cls, value: object) -> object:
        if not isinstance(value, dict):
            raise ValueError(  # noqa: TRY004 - pydantic's way
                "must refer to the secret, which does not belong in this file: "
                '{ file = "/run/secrets/NAME" }, { env = "NAME" } or { credential = "NAME" }'
            )
        return value

    @model_validator(mode="after")
    def _exactly_one(self) -> Self:
        if len([each for each in self.model_fields_set if getattr(self, each) is not None]) != 1:
            raise ValueError("must have exactly one of file, env, credential and vault")
        return self

    def __str__(self) -> str:
        """Return the reference for messages, such as ``file /run/secrets/key``."""
        return next(f"{kind} {value}" for kind, value in self if value is not None)


def _kind(value: object) -> str:
    return "reference" if isinstance(value, dict | SecretSource) else "text"


Proxy = Annotated[
    Annotated[str, reads(parsers.proxy, "http://proxy.example.com:3128"), Tag("text")]
    | Annotated[SecretSource, Tag("reference")],
    Discriminator(_kind),
]


class TokenAuth(Table):
    method: Literal["token"]
    """`"token"`, `"approle"`, `"kubernetes"`, `"jwt"` or `"cert"` (with `vault.client_cert`)."""
    token: SecretSource
    """For `token`: a reference to a token that something else renews, such as Vault Agent."""


class AppRoleAuth(Table):
    method: Literal["approle"]
    role_id: Annotated[
        Annotated[Text, Tag("text")] | Annotated[SecretSource, Tag("reference")],
        Discriminator(_kind),
    ]
    """For `approle`: the role id, or a reference to it."""
    secret_id: SecretSource
    """For `approle`: a reference to the secret id."""
    wrapped: StrictBool = False
    """For `approle`: `secret_id` is a response-wrapping token."""
    mount: Mount = "approle"
    """Where the method is mounted under `auth/`."""


class KubernetesAuth(Table):
    method: Literal["kubernetes"]
    role: Text
    """For `kubernetes`, `jwt` and `cert`: the name of the role. Optional for `cert`."""
    jwt: SecretSource = SecretSource(file=SERVICE_ACCOUNT_TOKEN)
    """For `jwt`: a reference to the token, such as a CI system's. `kubernetes` finds the pod's own."""
    mount: Mount = "kubernetes"


class JwtAuth(Table):
    method: Literal["jwt"]
    role: Text
    jwt: SecretSource
    mount: Mount = "jwt"


class CertAuth(Table):
    method: Literal["cert"]
    role: Text | None = None
    mount: Mount = "cert"


Auth = TokenAuth | AppRoleAuth | KubernetesAuth | JwtAuth | CertAuth


class OpenRouterConfig(Table):
    base_url: Url = "https://openrouter.ai/api/v1"
    """The address of the API."""
    management_key: SecretSource
    """A reference to the management key."""
    writes_per_minute: Annotated[StrictInt, Field(ge=1, le=6000)] = 30
    """The most changes to keys in a minute."""
    writes_per_day: Annotated[StrictInt, Field(ge=100)] = 10_000
    """The most changes in a day (UTC). A rotation takes three. OpenRouter allows an account 10,000, and
    more if you ask its support. The last tenth is kept for first keys and urgent work. New
    customers get at most 80 %."""
    timeout: Positive = timedelta(seconds=60)
    """The time limit for one call."""
    proxy: Proxy | None = None
    """The URL of an HTTP proxy. If it wants a password, a reference to `http://USER:PASSWORD@HOST:PORT`."""
    ca_cert: File | None = None
    """A PEM file, or a directory of them, with the only certificate authorities to trust, instead of this machine's."""
    insecure: StrictBool = False
    """Allows `http://` to other machines. Certificates are always checked."""


class VaultConfig(Table):
    address: Url
    """The URL of Vault."""
    state: VaultPath
    """Where rotator keeps its own data: a KV v2 mount, best one of its own, and a prefix."""
    copy_of: Name | None = None
    """If this Vault is [a copy](operations.md#i-restored-moved-or-copied-vault), the `instance` of
    the original."""
    namespace: Text | None = None
    """The namespace, in Vault Enterprise and OpenBao."""
    proxy: Proxy | None = None
    """As for OpenRouter. `address` must be `https://`."""
    ca_cert: File | None = None
    client_cert: File | None = None
    """A PEM file with a client certificate."""
    client_key: File | None = None
    """Its key, if that is in another file."""
    tls_server_name: Text | None = None
    """The name in Vault's certificate, if that is not the host of `address`. It is also sent as SNI."""
    insecure: StrictBool = False
    timeout: Positive = timedelta(seconds=30)
    auth: Annotated[Auth, Field(discriminator="method")]
    """How to log in."""


class DaemonConfig(Table):
    without_effect = frozenset({"lease"})

    heartbeat: Annotated[timedelta, reads(_heartbeat, "15s")] = timedelta(seconds=15)
    """How often rotator looks for targets that are due. At most `"1m"`."""
    watch: Positive = timedelta(minutes=1)
    """How often it looks for what others changed, in the list of the account's keys and in the versions
    of your secrets. With more than 2,000 keys it does so less often."""
    resync: Positive = timedelta(hours=1)
    """How often it compares all keys and secrets with its ledgers."""
    workers: Annotated[StrictInt, Field(ge=1, le=64)] = 8
    """How many targets it works on at the same time, 1 to 64."""
    claim_timeout: Positive = timedelta(minutes=5)
    """If a change takes longer, another process may finish it."""
    shutdown_grace: Positive = timedelta(seconds=30)
    """How long a stop waits for the current step."""
    adopt_over: Duration = timedelta(days=7)
    """If rotator takes over many overdue keys, it replaces them over this time."""
    max_dead: Annotated[AtMost, PlainValidator(at_most)] = AtMost(share=0.1)
    """If more served keys than this stop working at once, rotator replaces none. A share of all targets, or
    a number; at least 3."""


class HttpConfig(Table):
    listen: Annotated[
        Listen, reads(lambda value: Listen(*parsers.listen_address(value)), "127.0.0.1:9464")
    ] = Listen("127.0.0.1", 9464)
    """Host and port."""
    page: StrictBool = False
    """Shows the status page to everybody who can reach the port, if `listen` is not a loopback address."""
    allowances: SecretSource | None = None
    """The token with which your web application may ask [what a customer has spent](spending.md#show-your-customers-what-they-spent)."""


class AuditConfig(Table):
    """A path of None means standard output."""

    path: Annotated[Path | None, reads(_audit_path, "/var/log/rotator/audit.jsonl")] = Path(
        "/var/log/rotator/audit.jsonl"
    )
    """The file of the audit trail; `"-"` is standard output."""


class NotifyConfig(Table):
    """``[notify]``: each receiver is an apprise URL."""

    to: tuple[SecretSource, ...] = ()
    """References to [apprise URLs](https://github.com/caronc/apprise/wiki), such as `slack://…`."""
    every: Positive = timedelta(minutes=1)
    """The shortest time between two messages."""


class LogConfig(Table):
    level: Literal["debug", "info", "warning", "error"] = "info"
    """`"debug"`, `"info"`, `"warning"` or `"error"`. The log goes to standard error."""
    format: Literal["auto", "json", "console"] = "auto"
    """`"json"`, `"console"`, or `"auto"`: console on a terminal, otherwise JSON."""
