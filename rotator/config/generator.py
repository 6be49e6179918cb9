"""Writes a first configuration, for a person to go on editing."""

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
    """What the configuration says.

    Attributes:
        instance: the name of the installation.
        management_key: where it is.
        address: of Vault.
        token: where Vault's token is.
        state: where rotator keeps its own data.
        audit: the file of the audit trail.
        targets: in order.
        base_url: of OpenRouter's API if it is not the usual one.
        namespace: of Vault, or None.
        ca_cert: the authorities to trust for Vault, or None.
        client_cert, client_key, tls_server_name, proxy: the settings of these names in ``[vault]``, or None.
        notes: sentences for the reader.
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


def render_config(first: InitialConfig) -> str:
    """Return the configuration as TOML."""
    more = {
        "namespace": first.namespace,
        "ca_cert": first.ca_cert,
        "client_cert": first.client_cert,
        "client_key": first.client_key,
        "tls_server_name": first.tls_server_name,
        "proxy": first.proxy,
    }
    head = _HEADER_TEMPLATE.format(
        instance=_render_string(first.instance),
        base_url=f"base_url = {_render_string(first.base_url)}\n"
        if first.base_url is not None
        else "",
        management_key=_render_secret_source(first.management_key),
        address=_render_string(first.address),
        vault_more="".join(f"{key} = {_render_value(it)}\n" for key, it in more.items() if it),
        token=_render_secret_source(first.token),
        state=_render_string(first.state),
        audit=_render_string(first.audit),
    )
    notes = [line for note in first.notes for line in _render_comment(note)]
    tables = ("\n".join(_render_target(each)) for each in first.targets)
    found = ["\n".join(["# What `rotator init` found:", *notes])] if notes else []
    return "\n\n".join([head.rstrip("\n"), *found, *tables]) + "\n"


def is_configurable(place: KeyLocation) -> bool:
    """Tell whether a configuration can name a secret and its field."""
    try:
        return parsers.parse_vault_path(place.secret) == place.secret and bool(
            parsers.parse_single_line(place.field)
        )
    except ValueError:
        return False


def _render_target(target: ProposedTarget) -> Iterator[str]:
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
    """Yield a key's limit as comments. As a setting, it would revert an emergency limit from the console.

    The periodic limit of a recovered group is the exception: it came from the lost configuration, and
    without it every new customer would get an unlimited key.
    """
    is_remainder = key.limit_reset is None and parse_marker(key.name) is not None
    # A successor gets only what its predecessors have left, and the key does not show the total.
    amount = "TOTAL" if is_remainder else str(key.limit)
    byok = ", include_byok_in_limit = true" * key.include_byok_in_limit
    setting = f"key = {{ limit = {amount}, limit_reset = {_render_string(key.limit_reset or NEVER_RESETS)}{byok} }}"
    if is_group and key.limit_reset is not None:
        yield setting
        return
    whose = "One customer's key" if is_group else "Its key"
    found = f"{whose} has this limit at OpenRouter."
    if is_remainder:
        found = (
            f"{whose} has a lifetime limit, which may be only what earlier keys left unspent. "
            "Replace TOTAL with the full lifetime limit in US dollars."
        )
    effect = "A configured limit overrides the console and survives rotations."
    if is_group:
        effect += " Without it, new customers have no limit."
    yield from _render_comment(f"{found} {effect}")
    yield f"# {setting}"


def _render_comment(sentence: str) -> list[str]:
    """Return a sentence as comments. Nothing in it ends a line, and a command stays in one."""
    whole = _INLINE_CODE_PATTERN.sub(
        lambda found: found[0].replace(" ", "\0"), escape_control_characters(sentence)
    )
    lines = wrap(
        whole,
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
    pairs: Iterable[tuple[str, object]] = source.model_dump(exclude_none=True).items()
    return "{ " + ", ".join(f"{kind} = {_render_string(value)}" for kind, value in pairs) + " }"


def _render_string(value: object) -> str:
    """Return text as TOML. A JSON string is one if all of it can be printed."""
    return json.dumps(str(value), ensure_ascii=False)
