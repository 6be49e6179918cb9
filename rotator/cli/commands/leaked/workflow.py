"""Takes each candidate of ``leaked`` to a verdict. No failure of one candidate hides another."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from itertools import compress
from pathlib import Path
from typing import Protocol

import click

from rotator.cli import exit_codes
from rotator.cli.commands.leaked.candidates import (
    Candidate,
    Candidates,
    HexDigits,
)
from rotator.cli.commands.leaked.lookup import KeyLookup, Reach, Unidentified
from rotator.cli.commands.leaked.report import KeyResult, KeyVerdict, Result, Unresolved
from rotator.cli.commands.leaked.stop import Ending, Operator, stop_key
from rotator.core.keys.leak_response import (
    BY_HAND,
    CONSOLE,
    Leak,
)
from rotator.core.keys.model import IssuedKey
from rotator.errors import ServiceError, Unauthorised

_MAX_FAILURES = 3
"""After this many failed lookups in a row, the other candidates do not each wait for a timeout."""

_NO_MATCH = "64 hex digits that match no key that your management key sees"

_HASH_ONLY = (
    "Nothing was changed, because the input has only this key's hash, as logs do for healthy keys. "
    "If the key has leaked too, run the command again with --include-hashes."
)


class Dialogue(Operator, Protocol):
    """The operator of a whole input."""

    def introduce(self, shown: str, key: IssuedKey, leak: Leak) -> None:
        """Say whose a key is, before any question about the key."""

    def confirm_hash(self) -> bool:
        """Ask whether the key just introduced has leaked, although the input has only its hash."""


class LeakWorkflow:
    """The handling of one input."""

    def __init__(
        self, reach: Reach, candidates: Candidates, user: Dialogue, trail: Path | None
    ) -> None:
        self._reach = reach
        self._candidates = candidates
        self._user = user
        self._lookup = KeyLookup(reach, candidates, trail)
        self._handled: set[str] = set()
        self._failures = 0
        self._given_up: Unresolved | None = None

    def results(self) -> Iterator[Result]:
        """Yield one result for each key or other candidate. Reported keys go first: they are urgent."""
        candidates = self._with_prefixless_keys_first()
        for candidate in candidates.reported:
            yield from self._attempt(candidate, incidental=False)
        for digits in candidates.incidental:
            yield from self._attempt(digits, incidental=True)

    def _with_prefixless_keys_first(self) -> Candidates:
        """If an input of only hex strings has a key without its prefix, the others are hashes beside a key."""
        reported = self._candidates.reported
        digits = [candidate for candidate in reported if isinstance(candidate, HexDigits)]
        is_key = [False] * len(digits)
        if len(digits) > 1:
            with suppress(ServiceError):  # the lookup of each candidate reports the failure
                matches = [self._lookup.match(text) for text in digits]
                is_key = [match is not None and match.secret is not None for match in matches]
        if not any(is_key):
            return self._candidates
        others = (text for text, key in zip(digits, is_key, strict=True) if not key)
        return Candidates(tuple(compress(digits, is_key)), tuple(others))

    def _attempt(self, candidate: Candidate, *, incidental: bool) -> Iterator[Result]:
        shown = candidate.shown
        interrupted = Unresolved(shown, KeyVerdict.NOT_CHECKED, "interrupted", exit_codes.FAILURE)
        if self._given_up is not None or self._reach.stopping():
            yield replace(self._given_up or interrupted, shown=shown)
            return
        try:
            yield from self._handle(candidate, incidental=incidental)
        except Unidentified as error:
            yield Unresolved(shown, KeyVerdict.UNIDENTIFIED, str(error), exit_codes.USAGE)
        except click.Abort:
            self._given_up = interrupted
            yield interrupted
        except ServiceError as error:
            failed = _lookup_failed(shown, error)
            self._failures += 1
            if self._failures >= _MAX_FAILURES or isinstance(error, Unauthorised):
                self._given_up = failed
            yield failed
        else:
            self._failures = 0

    def _handle(self, candidate: Candidate, *, incidental: bool) -> Iterator[Result]:
        shown = candidate.shown
        if incidental and isinstance(candidate, HexDigits):
            match = self._lookup.match(candidate)
            if match is None:
                yield Unresolved(shown, KeyVerdict.NO_MATCH, _NO_MATCH, exit_codes.DONE)
                return
            if match.hash in self._handled:
                return  # it may have been deleted by now
            # Digits that are a key without its prefix have leaked like any whole key.
            candidate, incidental = match, match.secret is None
        found, leak, key = self._lookup.identify(candidate)
        if found.hash in self._handled:
            return  # for example, a masked key and its hash
        shown = found.shown if found.secret is not None else shown
        self._user.introduce(shown, key, leak)
        if incidental and not leak.works:
            ending = Ending(stopped=True)
        elif incidental and not self._user.confirm_hash():
            ending = Ending(stopped=False, detail=_HASH_ONLY, attention=True)
        else:
            ending = stop_key(self._reach, found, leak, key, self._user)
        self._handled.add(found.hash)
        if ending.replaced:  # Vault responds, so it is worth waiting for again
            self._reach.context.patience.refill()
        yield KeyResult(shown, found, leak, ending, incidental)


def _lookup_failed(shown: str, error: ServiceError) -> Unresolved:
    if isinstance(error, Unauthorised):
        next_step = f"Give it a management key that works (`--key-file FILE`), or delete the key at {CONSOLE}."
        detail, code = f"{error.what}. {next_step}", exit_codes.ATTENTION
    else:
        detail, code = f"{str(error).rstrip('.')}. {BY_HAND}", exit_codes.FAILURE
    return Unresolved(shown, KeyVerdict.NOT_CHECKED, detail, code)
