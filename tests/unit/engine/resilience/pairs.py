"""Exhaustive test of two faults in one rotation. ``make test-fault-pairs`` runs all pairs.

A run covers one rotation, from the moment it is due to the deletion of the old key. The first fault
is injected at each call in turn. The second is injected at each later call of the resulting run,
including recovery, until steady state. Ten kinds of fault represent all others:

* The process crashes before the call. A crash after a call equals a crash before the next one.
* The call fails without effect.
* The call takes effect, but both its response and the read-back are lost.
* The call has no effect and gets no response.
* The call takes effect late: either before its claim expires, or long afterwards.
* The call takes twice as long as the claim timeout.
* Just before the call, an operator writes another field of the secret, pastes a foreign value over
  the key (and restores the key an hour later), or deletes the ledger.

Only redundant pairs are omitted. A read has no effect that could be late or lost. An operator
action just before an audit append equals one just before the next call, because nothing is read in
between.
"""

import logging
import multiprocessing
import sys
import time
import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import timedelta
from functools import cache

from tests.support.engine.baseline import run_and_check
from tests.support.engine.faults import (
    Fault,
    foreign_value_pasted,
    is_write_call,
    ledger_removed,
    of_kind,
    other_field_written,
    out_of_band,
)
from tests.support.engine.harness import EngineHarness
from tests.support.fakes.faults import Kind

DURATION = timedelta(hours=8)
"""Long enough for a rotation that is due, the old key's deletion and a fault's delay."""

_WORKERS = 2


def _is_append(call: str) -> bool:
    return call == "audit.append"


def _is_not_append(call: str) -> bool:
    return not _is_append(call)


def _is_write_or_append(call: str) -> bool:
    return is_write_call(call) or _is_append(call)


KINDS: tuple[Fault, ...] = (
    of_kind(Kind.DIE_BEFORE),
    of_kind(Kind.ERROR),
    of_kind(Kind.UNSETTLED, _is_write_or_append),
    of_kind(Kind.NO_EFFECT_LOST, is_write_call),
    of_kind(Kind.LATE, is_write_call),
    of_kind(Kind.VERY_LATE, is_write_call),
    of_kind(Kind.SLOW),
    Fault("other field written", out_of_band(other_field_written), _is_not_append),
    Fault("foreign value pasted", out_of_band(foreign_value_pasted), _is_not_append),
    Fault("ledger removed", out_of_band(ledger_removed), _is_not_append),
)
"""The faults that are combined into pairs."""


@dataclass(frozen=True, slots=True)
class Injection:
    """A fault at one call.

    Attributes:
        number: the call number, starting at 1 when the rotation is due.
        kind: an index into `KINDS`.
    """

    number: int
    kind: int

    def __str__(self) -> str:
        """Describe the injection. `in_slice` hashes this text, so it determines the sample."""
        return f"{KINDS[self.kind].name} at call {self.number}"


def prepare_harness(*injections: Injection) -> EngineHarness:
    """Return a harness whose rotation is due, with the given faults scheduled."""
    harness = EngineHarness()
    harness.run()
    harness.clock.advance(timedelta(hours=12))
    harness.faults.calls.clear()
    for injection in injections:
        KINDS[injection.kind].inject(harness, injection.number)
    return harness


def check_injections(*injections: Injection) -> str | None:
    """Run a rotation with the given faults. Return the failure, or None."""
    return run_and_check(prepare_harness(*injections), (DURATION,))


@cache
def _calls(*injections: Injection) -> tuple[str, ...]:
    """Return all calls of a run with the given faults, until steady state."""
    harness = prepare_harness(*injections)
    failure = run_and_check(harness, (DURATION,))
    assert failure is None, failure
    return tuple(harness.faults.calls)


def _injections_after(calls: tuple[str, ...], after: int) -> Iterator[Injection]:
    """Yield every applicable fault at every call whose number is greater than `after`."""
    for number, call in enumerate(calls[after:], start=after + 1):
        for kind, fault in enumerate(KINDS):
            if fault.applies_to(call):
                yield Injection(number, kind)


def first_faults() -> list[Injection]:
    """Return every possible first fault."""
    return list(_injections_after(_calls(), 0))


def second_faults(first: Injection) -> Iterator[Injection]:
    """Return every possible second fault after a given first one."""
    return _injections_after(_calls(first), first.number)


def in_slice(first: Injection, second: Injection, every: int) -> bool:
    """Return whether a pair belongs to the deterministic sample of one in `every` pairs."""
    return zlib.crc32(f"{first} {second}".encode()) % every == 0


def run(first: Injection, every: int = 1) -> tuple[int, list[str]]:
    """Run the pairs that start with one fault. Return their number and the failures."""
    count, failures = 0, []
    for second in second_faults(first):
        if not in_slice(first, second, every):
            continue
        count += 1
        if failure := check_injections(first, second):
            failures.append(f"{first}, {second}: {failure}")
    return count, failures


def main(skipped: int = 0) -> int:
    """Run all pairs except those of the first `skipped` faults, and print the failures."""
    logging.disable(logging.CRITICAL)
    started_at, count, failures = time.monotonic(), 0, []
    pending = first_faults()[skipped:]
    with multiprocessing.Pool(_WORKERS) as pool:
        for completed, (new_count, new_failures) in enumerate(
            pool.imap_unordered(run, pending), start=1
        ):
            count += new_count
            failures += new_failures
            for failure in new_failures:
                print(f"\r{failure}")
            print(
                f"\r{completed}/{len(pending)} first faults, {count} pairs, {len(failures)} failed, "
                f"{time.monotonic() - started_at:.0f} s ",
                end="",
                flush=True,
            )
    print()
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))
