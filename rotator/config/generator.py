"""Renders the initial configuration file that `rotator init` writes for the operator to edit."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from textwrap import wrap

from rotator.config import parsers
from rotator.config.schema import SecretSource
from rotator.core.keys.discovery import KeyLocation, ProposedTarget
from rotator.core.keys.marker import parse_marker
from rotator.core.keys.model import IssuedKey
from rotator.core.target import NEVER_RESETS
from rotator.redaction import escape_control_characters

DEFAULT_FIELD = "OPENROUTER_API_KEY"

_HEADER_TEMPLATE = """\
# Written by `rotator init`. Change what you like: docs/configuration.md explains every setting, and
# `rotator check --offline` finds mistakes.

instance = {instance}    # part of the name of every key that rotator creates

[openrouter]
{base_url}management_key = {management_key}

[vault]
address = {address}
{vault_more}auth = {{ method = "token", token = {token} }}
state = {state}    # where rotator keeps its own data

[audit]
path = {audit}    # what was changed, and why

# For every target that names no other policy.
[policy.standard]
every = "30d"     # the age at which a key is replaced
grace = "4d"      # how long the old key keeps working: longer than any application caches it or pauses
"""

_COMMENT_WIDTH = 100
_INLINE_CODE_PATTERN = re.compile(r"`[^`]*`")
_LIMIT_EXAMPLE = '# key = { limit = 50.0, limit_reset = "monthly" }    # in US dollars'


@dataclass(frozen=True, slots=True)
class InitialConfig:
    """The settings of a generated configuration file.

    Attributes:
        instance: the name of the installation.
        management_key: the reference to the management key.
        address: the URL of Vault.
        token: the reference to the Vault token.
        state: the Vault path under which rotator stores its state.
        audit: the path of the audit trail.
        targets: the targets and groups, in the order in which they are written.
        base_url: the URL of the OpenRouter API, or None for the default.
        namespace, ca_cert, client_cert, client_key, tls_server_name, proxy: the ``[vault]``
            settings with these names. None omits the setting.
        notes: remarks for the operator, which are written as comments.
    """

    instance: str
    management_key: SecretSource
    address: str
    token: SecretSource
    state: str
    audit: Path
    targets: tuple[ProposedTarget, ...]
    base_url: str | None = None
    namespace: str | None = None
    ca_cert: Path | None = None
    client_cert: Path | None = None
    client_key: Path | None = None
    tls_server_name: str | None = None
    proxy: str | SecretSource | None = None
    notes: tuple[str, ...] = ()


def render_config(config: InitialConfig) -> str:
    """Return the text of the configuration file."""
    optional_vault_settings = {
        "namespace": config.namespace,
        "ca_cert": config.ca_cert,
        "client_cert": config.client_cert,
        "client_key": config.client_key,
        "tls_server_name": config.tls_server_name,
        "proxy": config.proxy,
    }
    header = _HEADER_TEMPLATE.format(
        instance=_render_string(config.instance),
        base_url=f"base_url = {_render_string(config.base_url)}\n"
        if config.base_url is not None
        else "",
        management_key=_render_secret_source(config.management_key),
        address=_render_string(config.address),
        vault_more="".join(
            f"{key} = {_render_value(value)}\n"
            for key, value in optional_vault_settings.items()
            if value
        ),
        token=_render_secret_source(config.token),
        state=_render_string(config.state),
        audit=_render_string(config.audit),
    )
    notes = [line for note in config.notes for line in _render_comment(note)]
    tables = ("\n".join(_render_target(target)) for target in config.targets)
    note_section = ["\n".join(["# What `rotator init` found:", *notes])] if notes else []
    return "\n\n".join([header.rstrip("\n"), *note_section, *tables]) + "\n"


def is_configurable(location: KeyLocation) -> bool:
    """Return whether a secret's path and field can be written in a configuration unchanged."""
    try:
        return parsers.parse_vault_path(location.secret) == location.secret and bool(
            parsers.parse_single_line(location.field)
        )
    except ValueError:
        return False


def _render_target(target: ProposedTarget) -> Iterator[str]:
    """Yield the lines of one ``[[target]]`` table, or of a ``[[group]]`` if it has customers."""
    yield "[[group]]" if target.members else "[[target]]"
    for note in target.notes:
        yield from _render_comment(note)
    yield f"name = {_render_string(target.name)}"
    if target.members:
        yield f"members = {json.dumps(target.members, ensure_ascii=False)}"
    yield f"secret = {_render_string(target.secret)}"
    if target.field != DEFAULT_FIELD:
        yield f"field = {_render_string(target.field)}"
    if target.is_unlimited:
        yield _LIMIT_EXAMPLE
    elif target.key is not None and target.key.limit is not None:
        yield from _render_existing_limit(target.key, is_group=bool(target.members))


def _render_existing_limit(key: IssuedKey, *, is_group: bool) -> Iterator[str]:
    """Yield the limit that a key already has at OpenRouter, as a commented-out setting.

    An active setting would revert a limit that an operator later lowers in the OpenRouter console
    during an emergency. The periodic limit of a recovered group is the exception and is written as
    an active setting: that limit came from the lost configuration, and without it every new
    customer would get an unlimited key.
    """
    is_remainder = key.limit_reset is None and parse_marker(key.name) is not None
    # A key that rotator created has only the part of a lifetime limit that earlier keys left
    # unspent, so the key does not reveal the total.
    amount = "TOTAL" if is_remainder else str(key.limit)
    byok = ", include_byok_in_limit = true" * key.include_byok_in_limit
    setting = f"key = {{ limit = {amount}, limit_reset = {_render_string(key.limit_reset or NEVER_RESETS)}{byok} }}"
    if is_group and key.limit_reset is not None:
        yield setting
        return
    subject = "One customer's key" if is_group else "Its key"
    observation = f"{subject} has this limit at OpenRouter."
    if is_remainder:
        observation = (
            f"{subject} has a lifetime limit, which may be only what earlier keys left unspent. "
            "Replace TOTAL with the full lifetime limit in US dollars."
        )
    effect = "A configured limit overrides the console and survives rotations."
    if is_group:
        effect += " Without it, new customers have no limit."
    yield from _render_comment(f"{observation} {effect}")
    yield f"# {setting}"


def _render_comment(sentence: str) -> list[str]:
    """Wrap a sentence into TOML comment lines, without splitting a command in backticks.

    Control characters are escaped, so that the text cannot end the comment and inject a setting.
    """
    # NUL stands in for the spaces inside backticks, so that `wrap` does not break there.
    protected = _INLINE_CODE_PATTERN.sub(
        lambda match: match[0].replace(" ", "\0"), escape_control_characters(sentence)
    )
    lines = wrap(
        protected,
        _COMMENT_WIDTH,
        initial_indent="# ",
        subsequent_indent="#   ",
        break_long_words=False,
        break_on_hyphens=False,
    )
    return [line.replace("\0", " ") for line in lines]


def _render_value(value: object) -> str:
    return (
        _render_secret_source(value) if isinstance(value, SecretSource) else _render_string(value)
    )


def _render_secret_source(source: SecretSource) -> str:
    """Render a secret reference as an inline table, such as ``{ file = "/run/secrets/key" }``."""
    pairs: Iterable[tuple[str, object]] = source.model_dump(exclude_none=True).items()
    return "{ " + ", ".join(f"{kind} = {_render_string(value)}" for kind, value in pairs) + " }"


def _render_string(value: object) -> str:
    """Quote a value as a TOML string. A JSON string is valid TOML if all of it is printable."""
    return json.dumps(str(value), ensure_ascii=False)
