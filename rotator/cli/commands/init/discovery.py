"""Looks for keys in Vault, and says how far it is."""

from __future__ import annotations

import shlex
import sys
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path

import click

from rotator.adapters.vault import PER_SECOND, VaultSearch, kv1_advice
from rotator.cli import exit_codes
from rotator.cli.common.session import Interrupt
from rotator.cli.output import counted, say, warn
from rotator.core.formatting import few, span
from rotator.core.keys.discovery import Place
from rotator.core.keys.installation import DOCUMENT
from rotator.core.keys.model import IssuedKey
from rotator.engine.observation.discovery import places_in
from rotator.errors import Refused, ServiceError
from rotator.ports import SecretVersion

_MANY = 1_000
"""So many secrets take a while, and get a progress bar."""


@dataclass(slots=True)
class Found:
    """What the search has seen so far.

    Attributes:
        places: where keys are.
        states: prefixes that may be those of a rotator.
        unread: secrets that could not be read.
        left: those that were not looked at, in order.
        why: what ended the search early, or "".
        folders: the paths to look at that have secrets below them.
    """

    places: list[Place]
    states: list[str]
    unread: list[str]
    left: tuple[str, ...] = ()
    why: str = ""
    folders: list[str] = field(default_factory=list)


def starts_of(paths: Iterable[str], engines: Mapping[str, str]) -> list[str]:
    """Return where to look. Only KV engines of version 2 are read."""
    usable = [mount for mount, kind in engines.items() if kind == "kv-v2"]
    if not paths:
        for mount, kind in engines.items():
            if kind == "kv-v1":
                say(f"{mount}/ is left out: {_too_old(mount)}")
        if not usable:
            free = "secret-v2" if "secret" in engines else "secret"
            how = f"`vault secrets enable -path={free} kv-v2`"
            raise click.UsageError(
                f"your token can use no KV engine of version 2: create one with {how}"
            )
        return usable
    starts = []
    for path in paths:
        wanted = "/".join(part for part in path.split("/") if part)
        inside = [each for each in engines if f"{wanted}/".startswith(f"{each}/")]
        mount = max(inside, key=len, default="")
        if not mount:
            there = (
                f"there are {few([f'{each}/' for each in usable])}" if usable else "there is none"
            )
            raise click.UsageError(f"{path} is in no engine that your token may use; {there}")
        if mount not in usable:
            kind = engines[mount]
            why = _too_old(mount) if kind == "kv-v1" else f"it is a {kind} engine, not KV"
            raise click.UsageError(f"{mount}/ cannot be used: {why}")
        starts.append(wanted)
    return starts


def _too_old(mount: str) -> str:
    return f"it is KV version 1, and rotator needs version 2; {kv1_advice(mount)}"


def search_vault(
    search: VaultSearch, starts: list[str], start: str | None, keys: Mapping[str, IssuedKey]
) -> Found:
    """Look for keys. Ctrl-C ends that, and what was found counts."""
    found = Found([], [], [])
    stopping = Interrupt()
    with stopping.listening():
        if starts:
            say(f"Looking for secrets in {few([f'{each}/' for each in starts])}.")
        listing = search.find(starts, stopping)
        if stopping():
            warn("interrupted before any secret was read; nothing was written")
            click.get_current_context().exit(exit_codes.FAILURE)
        if closed := [each for each in listing.closed if each[:-1] not in listing.secrets]:
            known = shlex.quote(f"{closed[0]}NAME")
            told = f"if you know a secret in there, type `rotator init {known}`"
            say(f"Your token may not list {few(closed)}: {told}.")
        if listing.refused:
            count = counted(len(listing.refused), "secret")
            say(f"{count} may not be read with this token, such as {listing.refused[0]}.")
        there = (*listing.secrets, *listing.refused)
        found.folders = [each for each in starts if any(it.startswith(f"{each}/") for it in there)]
        left = tuple(each for each in listing.secrets if start is None or each >= start)
        if left:
            takes = span(max(1.0, len(left) / PER_SECOND))
            many = "1 secret" if len(left) == 1 else f"{len(left):,} secrets"
            say(f"Reading {many}, at most {PER_SECOND} a second: at least {takes}.")
        done = 0
        try:
            for number, (path, answer) in enumerate(_shown(search.read(left, stopping), len(left))):
                if isinstance(answer, SecretVersion):
                    found.places += places_in(path, answer, keys)
                    if path.endswith(f"/{DOCUMENT}"):
                        found.states.append(path.removesuffix(f"/{DOCUMENT}"))
                else:
                    found.unread.append(path)
                if isinstance(answer, SecretVersion | Refused) or number + 1 == len(left):
                    done = number + 1
        except ServiceError as error:
            found.why = str(error)
        found.left = left[done:]
    if found.unread and not found.left:
        say(f"{counted(len(found.unread), 'secret')} could not be read: {few(found.unread)}.")
    return found


def _shown(
    results: Iterator[tuple[str, SecretVersion | ServiceError]], length: int
) -> Iterator[tuple[str, SecretVersion | ServiceError]]:
    """Show on a terminal how far a long search is."""
    if length < _MANY or not sys.stderr.isatty():
        yield from results
        return
    with click.progressbar(results, length, "Reading secrets", file=sys.stderr) as bar:
        yield from bar


def what_is_left(file: Path, found: Found, arguments: tuple[str, ...]) -> str:
    """Say how to go on with a search that ended early."""
    where = " ".join(map(shlex.quote, ("--from", found.left[0], *arguments)))
    other = shlex.quote(str(file.with_name("rest.toml")))
    return (
        f"{found.why or 'interrupted'}; not looked at yet: {counted(len(found.left), 'secret')}. `rotator "
        f"--config {other} init {where}` goes on there; copy its targets into this configuration"
    )
