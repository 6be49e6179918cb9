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
from rotator.core.scheduling.durations import DURATION_SYNTAX, parse_duration
from rotator.core.target import (
    NEVER_RESETS,
    NO_EXPIRY,
    Blackout,
    RotationWindow,
    SafetyThreshold,
    SecretRef,
)

SERVICE_ACCOUNT_TOKEN_PATH = Path("/var/run/secrets/kubernetes.io/serviceaccount/token")
"""Where Kubernetes puts a pod's own token by default.

https://kubernetes.io/docs/tasks/configure-pod-container/configure-service-account/
"""

MIN_HEARTBEAT_INTERVAL = timedelta(milliseconds=100)

MAX_HEARTBEAT_INTERVAL = timedelta(minutes=1)
"""The alert on a stuck loop waits for three of these."""


@dataclass(frozen=True, slots=True)
class ListenAddress:
    host: str
    port: int


_MAX_CRON_CHARS = 1000

_PARSED_TYPES = (
    timedelta,
    Path,
    ZoneInfo,
    SecretRef,
    RotationWindow,
    Blackout,
    ListenAddress,
    type(None),
)


def string_validator(reader: Callable[[str], Any], example: str) -> PlainValidator:
    """Return a validator that hands text to a reader, and refuses other TOML values."""

    def read(value: object) -> Any:
        if isinstance(value, _PARSED_TYPES):
            return value
        if not isinstance(value, str):
            raise ValueError(f'must be text in quotes, as in "{example}"')  # noqa: TRY004 - pydantic's way
        return reader(value)

    return PlainValidator(read)


def _parse_duration_setting(value: str) -> timedelta:
    try:
        return parse_duration(value)
    except ValueError as error:
        raise ValueError(
            f"{error}" if DURATION_SYNTAX in str(error) else f"{error} ({DURATION_SYNTAX})"
        ) from None


def _parse_positive_duration(value: str) -> timedelta:
    duration = _parse_duration_setting(value)
    if not duration:
        raise ValueError('must be longer than zero, as in "1s"')
    return duration


def parse_key_lifetime(value: str) -> timedelta:
    """Return a duration, or that there is no end."""
    return NO_EXPIRY if value == NEVER_RESETS else _parse_positive_duration(value)


def _parse_heartbeat_interval(value: str) -> timedelta:
    duration = _parse_positive_duration(value)
    if not MIN_HEARTBEAT_INTERVAL <= duration <= MAX_HEARTBEAT_INTERVAL:
        raise ValueError("must be at least 100ms and at most 1m")
    return duration


def parse_count_or_percentage(value: object) -> SafetyThreshold:
    help_text = f'must be a share such as "10%", or a number of targets, at least {SafetyThreshold.MIN_COUNT}'
    if (
        isinstance(value, int)
        and not isinstance(value, bool)
        and value >= SafetyThreshold.MIN_COUNT
    ):
        return SafetyThreshold(count=value)
    if isinstance(value, str) and value.endswith("%"):
        try:
            share = float(value[:-1]) / 100
        except ValueError:
            raise ValueError(help_text) from None
        if 0 < share <= 1:
            return SafetyThreshold(share=share)
    raise ValueError(help_text)


def parse_dollars(value: object) -> float:
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise ValueError("must be a number of US dollars, as in 50.0")  # noqa: TRY004 - pydantic's way
    try:
        amount = float(value)
    except OverflowError:  # a whole number of more than 308 digits
        amount = inf
    if not isfinite(amount) or amount < 0:
        raise ValueError("must be a finite number of US dollars, zero or more")
    return amount


def _parse_audit_path(value: str) -> Path | None:
    return None if value == "-" else parsers.parse_absolute_path(value)


def normalize_cron(value: str) -> str:
    if len(value) > _MAX_CRON_CHARS:
        raise ValueError(
            f"must have at most {_MAX_CRON_CHARS} characters; write */5 instead of a long list"
        )
    return " ".join(value.split())


Duration = Annotated[timedelta, string_validator(_parse_duration_setting, "1h30m")]
PositiveDuration = Annotated[timedelta, string_validator(_parse_positive_duration, "1h30m")]
SingleLine = Annotated[str, string_validator(parsers.parse_single_line, "text")]
Name = Annotated[str, string_validator(parsers.parse_name, "prod")]
Url = Annotated[str, string_validator(parsers.parse_url, "https://vault.example.com:8200")]
AbsolutePath = Annotated[Path, string_validator(parsers.parse_absolute_path, "/etc/rotator/ca.pem")]
AuthMount = Annotated[str, string_validator(parsers.parse_auth_mount, "approle")]
VaultPath = Annotated[str, string_validator(parsers.parse_vault_path, "secret/apps/billing")]


class ConfigTable(BaseModel):
    """One table of the file. Unknown keys are errors, and errors never show a value.

    ``make docs`` writes the text below a key into ``docs/configuration.md``. A key without one is as the
    first of its name.
    """

    model_config = ConfigDict(
        extra="forbid", frozen=True, hide_input_in_errors=True, defer_build=True
    )

    without_effect: ClassVar[frozenset[str]] = frozenset()
    """Keys of earlier releases that do nothing any more. They cause a warning, whatever their value."""


class SecretSource(ConfigTable):
    """A reference to a secret, never the secret itself. Exactly one key is set."""

    file: AbsolutePath | None = None
    env: (
        Annotated[str, string_validator(parsers.parse_environment_name, "MANAGEMENT_KEY")] | None
    ) = None
    credential: (
        Annotated[str, string_validator(parsers.parse_credential_name, "management-key")] | None
    ) = None
    vault: (
        Annotated[
            SecretRef, string_validator(parsers.parse_vault_field, "rotator/root#management_key")
        ]
        | None
    ) = None

    @model_validator(mode="before")
    @classmethod
    def _reject_plaintext(cls, value: object) -> object:
        if not isinstance(value, dict):
            raise ValueError(  # noqa: TRY004 - pydantic's way
                "must refer to the secret, which does not belong in this file: "
                '{ file = "/run/secrets/NAME" }, { env = "NAME" } or { credential = "NAME" }'
            )
        return value

    @model_validator(mode="after")
    def _require_exactly_one_source(self) -> Self:
        if len([each for each in self.model_fields_set if getattr(self, each) is not None]) != 1:
            raise ValueError("must have exactly one of file, env, credential and vault")
        return self

    def __str__(self) -> str:
        """Return the reference for messages, such as ``file /run/secrets/key``."""
        return next(f"{kind} {value}" for kind, value in self if value is not None)


def _text_or_reference_tag(value: object) -> str:
    return "reference" if isinstance(value, dict | SecretSource) else "text"


ProxySetting = Annotated[
    Annotated[
        str, string_validator(parsers.parse_proxy_url, "http://proxy.example.com:3128"), Tag("text")
    ]
    | Annotated[SecretSource, Tag("reference")],
    Discriminator(_text_or_reference_tag),
]


class TokenAuth(ConfigTable):
    method: Literal["token"]
    """`"token"`, `"approle"`, `"kubernetes"`, `"jwt"` or `"cert"` (with `vault.client_cert`)."""
    token: SecretSource
    """For `token`: a reference to a token that something else renews, such as Vault Agent."""


class AppRoleAuth(ConfigTable):
    method: Literal["approle"]
    role_id: Annotated[
        Annotated[SingleLine, Tag("text")] | Annotated[SecretSource, Tag("reference")],
        Discriminator(_text_or_reference_tag),
    ]
    """For `approle`: the role id, or a reference to it."""
    secret_id: SecretSource
    """For `approle`: a reference to the secret id."""
    wrapped: StrictBool = False
    """For `approle`: `secret_id` is a response-wrapping token."""
    mount: AuthMount = "approle"
    """Where the method is mounted under `auth/`."""


class KubernetesAuth(ConfigTable):
    method: Literal["kubernetes"]
    role: SingleLine
    """For `kubernetes`, `jwt` and `cert`: the name of the role. Optional for `cert`."""
    jwt: SecretSource = SecretSource(file=SERVICE_ACCOUNT_TOKEN_PATH)
    """For `jwt`: a reference to the token, such as a CI system's. `kubernetes` finds the pod's own."""
    mount: AuthMount = "kubernetes"


class JwtAuth(ConfigTable):
    method: Literal["jwt"]
    role: SingleLine
    jwt: SecretSource
    mount: AuthMount = "jwt"


class CertAuth(ConfigTable):
    method: Literal["cert"]
    role: SingleLine | None = None
    mount: AuthMount = "cert"


VaultAuth = TokenAuth | AppRoleAuth | KubernetesAuth | JwtAuth | CertAuth


class OpenRouterConfig(ConfigTable):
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
    timeout: PositiveDuration = timedelta(seconds=60)
    """The time limit for one call."""
    proxy: ProxySetting | None = None
    """The URL of an HTTP proxy. If it wants a password, a reference to `http://USER:PASSWORD@HOST:PORT`."""
    ca_cert: AbsolutePath | None = None
    """A PEM file, or a directory of them, with the only certificate authorities to trust, instead of this machine's."""
    insecure: StrictBool = False
    """Allows `http://` to other machines. Certificates are always checked."""


class VaultConfig(ConfigTable):
    address: Url
    """The URL of Vault."""
    state: VaultPath
    """Where rotator keeps its own data: a KV v2 mount, best one of its own, and a prefix."""
    copy_of: Name | None = None
    """If this Vault is [a copy](operations.md#i-restored-moved-or-copied-vault), the `instance` of
    the original."""
    namespace: SingleLine | None = None
    """The namespace, in Vault Enterprise and OpenBao."""
    proxy: ProxySetting | None = None
    """As for OpenRouter. `address` must be `https://`."""
    ca_cert: AbsolutePath | None = None
    client_cert: AbsolutePath | None = None
    """A PEM file with a client certificate."""
    client_key: AbsolutePath | None = None
    """Its key, if that is in another file."""
    tls_server_name: SingleLine | None = None
    """The name in Vault's certificate, if that is not the host of `address`. It is also sent as SNI."""
    insecure: StrictBool = False
    timeout: PositiveDuration = timedelta(seconds=30)
    auth: Annotated[VaultAuth, Field(discriminator="method")]
    """How to log in."""


class DaemonConfig(ConfigTable):
    without_effect = frozenset({"lease"})

    heartbeat: Annotated[timedelta, string_validator(_parse_heartbeat_interval, "15s")] = timedelta(
        seconds=15
    )
    """How often rotator looks for targets that are due. At most `"1m"`."""
    watch: PositiveDuration = timedelta(minutes=1)
    """How often it looks for what others changed, in the list of the account's keys and in the versions
    of your secrets. With more than 2,000 keys it does so less often."""
    resync: PositiveDuration = timedelta(hours=1)
    """How often it compares all keys and secrets with its ledgers."""
    workers: Annotated[StrictInt, Field(ge=1, le=64)] = 8
    """How many targets it works on at the same time, 1 to 64."""
    claim_timeout: PositiveDuration = timedelta(minutes=5)
    """If a change takes longer, another process may finish it."""
    shutdown_grace: PositiveDuration = timedelta(seconds=30)
    """How long a stop waits for the current step."""
    adopt_over: Duration = timedelta(days=7)
    """If rotator takes over many overdue keys, it replaces them over this time."""
    max_dead: Annotated[SafetyThreshold, PlainValidator(parse_count_or_percentage)] = (
        SafetyThreshold(share=0.1)
    )
    """If more served keys than this stop working at once, rotator replaces none. A share of all targets, or
    a number; at least 3."""


class HttpConfig(ConfigTable):
    listen: Annotated[
        ListenAddress,
        string_validator(
            lambda value: ListenAddress(*parsers.parse_listen_address(value)), "127.0.0.1:9464"
        ),
    ] = ListenAddress("127.0.0.1", 9464)
    """Host and port."""
    page: StrictBool = False
    """Shows the status page to everybody who can reach the port, if `listen` is not a loopback address."""
    allowances: SecretSource | None = None
    """The token with which your web application may ask [what a customer has spent](spending.md#show-your-customers-what-they-spent)."""


class AuditConfig(ConfigTable):
    """A path of None means standard output."""

    path: Annotated[
        Path | None, string_validator(_parse_audit_path, "/var/log/rotator/audit.jsonl")
    ] = Path("/var/log/rotator/audit.jsonl")
    """The file of the audit trail; `"-"` is standard output."""


class NotifyConfig(ConfigTable):
    """``[notify]``: each receiver is an apprise URL."""

    to: tuple[SecretSource, ...] = ()
    """References to [apprise URLs](https://github.com/caronc/apprise/wiki), such as `slack://…`."""
    every: PositiveDuration = timedelta(minutes=1)
    """The shortest time between two messages."""


class LogConfig(ConfigTable):
    level: Literal["debug", "info", "warning", "error"] = "info"
    """`"debug"`, `"info"`, `"warning"` or `"error"`. The log goes to standard error."""
    format: Literal["auto", "json", "console"] = "auto"
    """`"json"`, `"console"`, or `"auto"`: console on a terminal, otherwise JSON."""
