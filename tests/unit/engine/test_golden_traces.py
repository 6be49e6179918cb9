"""Golden traces: the exact order of port calls and audit events in complete scenarios.

Every intent precedes its call, every outcome follows it, and each names its operation, reason and
key. The expected traces are in ``golden_traces.txt``.
"""

import re
from collections.abc import Callable, Iterator
from datetime import timedelta
from pathlib import Path

import pytest

from rotator.core.keys.model import NewKeySpec
from rotator.core.model.request import OperatorRequest, RollbackSelection
from rotator.engine.operations.hold import place_hold, release_hold
from rotator.engine.operations.retire import retire_keys
from rotator.engine.resync import close_interrupted_intents
from rotator.events import Event, LedgerChange, Phase
from rotator.secret import Secret
from rotator.structs import fields
from tests.support.engine.harness import CLAIM_TIMEOUT, PATH, EngineHarness, operation, target
from tests.support.engine.invariants import FIELD
from tests.support.fakes.faults import Kind, nth

GOLDEN_TRACES = Path(__file__).with_name("golden_traces.txt").read_text(encoding="utf-8")

_SHOWN = ("phase", "name", "op", "reason", "result", "target", "key_name")


class TraceRecorder:
    """Formats a harness's port calls and audit events as a trace, with one line for each.

    Keys are numbered in the order of their creation, and operations are lettered in the order of
    their first event, because hashes and generated IDs mean nothing to a reader.
    """

    def __init__(self, harness: EngineHarness) -> None:
        self._harness = harness
        self._calls = self._events = 0

    def take_trace(self) -> str:
        """Return the audit events and, indented, the other calls since the previous trace."""
        calls = self._harness.faults.calls[self._calls :]
        events = iter(self._harness.trail.lines[self._events :])
        self._calls, self._events = len(self._harness.faults.calls), len(self._harness.trail.lines)
        changes: dict[str, str] = {}
        lines = [
            self._line(next(events)[1], changes) if call == "audit.append" else f"    {call}"
            for call in calls
        ]
        assert not list(events)
        return "\n".join(lines)

    def _line(self, event: Event, changes: dict[str, str]) -> str:
        change, _, step = event.op.partition("/")
        letter = changes.setdefault(change, chr(ord("a") + len(changes)))
        parts = [str(event.phase), event.name, f"{letter}/{step}", str(event.reason or "-")]
        parts += [str(event.result)] if event.result is not None else []
        usual = None if event.name == "resync" else "app"
        parts += [f"of {event.target}"] if event.target != usual else []
        for field in fields(event):
            value = getattr(event, field.name)
            if field.name not in _SHOWN and value is not None:
                parts.append(f"{field.name}={value}")
        line = " ".join(parts)
        for number in range(1, self._harness.account.minted + 1):
            line = line.replace(plaintext(number).sha256(), f"key{number}")
        return line


def plaintext(number: int) -> Secret:
    """Return the plaintext of the nth key that the account created."""
    return Secret(f"sk-or-v1-{number:064x}")


def golden_trace(title: str) -> str:
    """Return the expected trace with the given title."""
    match = re.search(
        rf"^== {re.escape(title)}\n(.*?)(?=^== |\Z)", GOLDEN_TRACES, re.MULTILINE | re.DOTALL
    )
    return match[1].strip("\n") if match is not None else ""


def paste(harness: EngineHarness, value: object) -> None:
    """Write a value into the target's field out of band."""
    harness.vault.put(PATH, {**(harness.vault.current(PATH) or {}), FIELD: value})


def value_of(harness: EngineHarness) -> object:
    """The value that is served."""
    return (harness.vault.current(PATH) or {})[FIELD]


def wait(harness: EngineHarness, hours: float, minutes: float = 1) -> None:
    harness.clock.advance(timedelta(hours=hours, minutes=minutes))


def rejecting(call: str) -> Callable[[str, str, bool], Kind | None]:
    """Return a `Faults.choose` callback that rejects every call with the given name."""
    return lambda service, name, _: Kind.REFUSED if f"{service}.{name}" == call else None


def a_full_rotation(harness: EngineHarness) -> Iterator[str]:
    """A first key is created, replaced and deleted."""
    harness.run()
    yield "a first key"
    wait(harness, 12)
    harness.run()
    yield "its replacement"
    wait(harness, 1)
    harness.run()
    yield "the first one disabled"
    wait(harness, 2)
    harness.run()
    yield "and deleted"


def a_rollback(harness: EngineHarness) -> Iterator[str]:
    """An operator rolls back to a key that is already disabled."""
    harness.run()
    first = harness.served_hash()
    wait(harness, 12)
    harness.run()
    wait(harness, 1)
    harness.run()
    yield "-"
    harness.run(request=OperatorRequest(rollback=RollbackSelection(first)))
    yield "back to a disabled key"


def crashes(harness: EngineHarness) -> Iterator[str]:
    """A process crashes at each significant call, and the next process takes over its claim."""
    harness.run()
    for call, kind, description in (
        ("openrouter.create", Kind.DIE_BEFORE, "died before the key was made"),
        ("openrouter.create", Kind.DIE_AFTER, "died after the key was made"),
        ("vault.write", Kind.DIE_AFTER, "died after the key was published"),
    ):
        wait(harness, 12)
        yield "-"
        harness.faults.choose = nth(call, 1, kind)
        harness.run()
        harness.clock.advance(CLAIM_TIMEOUT + timedelta(seconds=2))
        harness.run(full=True)
        yield description
        harness.run_for(timedelta(hours=9))


def crashes_of_a_removal(harness: EngineHarness) -> Iterator[str]:
    """A process crashes while it removes an old key, and the next process recovers the step."""
    harness.run()
    wait(harness, 12)
    harness.run()
    wait(harness, 1)
    for call in ("openrouter.disable", "openrouter.delete"):
        yield "-"
        harness.faults.choose = nth(call, 1, Kind.DIE_AFTER)
        harness.run()
        harness.clock.advance(CLAIM_TIMEOUT + timedelta(seconds=2))
        harness.run(full=True)
        yield f"died after {call}"
        wait(harness, 2)


def operator_edits(harness: EngineHarness) -> Iterator[str]:
    """Operators write the field during an action, and between two reconciles."""
    harness.run()
    first = value_of(harness)
    harness.exempt_keys.add(harness.served_hash() or "")
    wait(harness, 12)
    harness.run()
    harness.exempt_keys.add(harness.served_hash() or "")
    wait(harness, 1)
    yield "-"
    before_each, pasted = harness.faults.before_each, list[str]()

    def paste_it(service: str, name: str, is_write: bool) -> None:
        if name == "read" and harness.faults.calls[-2] == "openrouter.disable":
            pasted.append(name)
            paste(harness, first)
        before_each(service, name, is_write)

    harness.faults.before_each = paste_it
    harness.run()
    assert pasted
    yield "an old value pasted back while its key is disabled"
    wait(harness, 0.5)
    harness.account.set_disabled(harness.served_hash() or "", disabled=True)
    harness.run(full=True)
    yield "and disabled again, as by a call of ours that lands late"
    paste(harness, "something else")
    harness.exempt_keys.add(harness.served_hash() or "")
    harness.run(full=True)
    yield "a value that nobody knows"
    harness.run(full=True)
    yield "and is told of once"


def operator_edits_in_quarantine(harness: EngineHarness) -> Iterator[str]:
    """The value of a disabled key is pasted back."""
    harness.run()
    first, first_hash = value_of(harness), harness.served_hash()
    wait(harness, 12)
    harness.run()
    wait(harness, 1)
    harness.run()
    harness.exempt_keys.add(first_hash or "")
    paste(harness, first)
    yield "-"
    harness.run(full=True)
    yield "the value of a disabled key pasted back"


def adoption(harness: EngineHarness) -> Iterator[str]:
    """A console key is already served before rotator manages the target."""
    minted = harness.account.make(NewKeySpec("made by hand"))
    paste(harness, minted.secret.reveal())
    harness.run()
    yield "a key made by hand"
    wait(harness, 12)
    harness.run()
    yield "and its replacement"


def rejections(harness: EngineHarness) -> Iterator[str]:
    """OpenRouter or Vault rejects a call during a rotation."""
    harness.run()
    for call, description in (
        ("openrouter.create", "a create that is refused"),
        ("openrouter.whoami", "a new key that is refused for minutes"),
        ("vault.write", "a publish that is refused"),
    ):
        wait(harness, 12)
        yield "-"
        harness.faults.choose = rejecting(call)
        harness.run()
        yield description
        harness.faults.choose = lambda *_: None
        harness.run_for(timedelta(hours=9))


def commands(harness: EngineHarness) -> Iterator[str]:
    """An operator holds, releases and retires, and an open audit intent is closed."""
    harness.run()
    wait(harness, 12)
    harness.run()
    yield "-"
    place_hold(operation(harness.context, harness.targets[0]), "audit week")
    release_hold(operation(harness.context, harness.targets[0]))
    yield "hold and release"
    ledger = harness.ledger()
    assert ledger is not None
    harness.exempt_keys.update(entry.hash for entry in ledger.retiring)
    retire_keys(operation(harness.context, harness.targets[0]), None)
    harness.run()
    yield "retire"
    harness.trail.add(
        LedgerChange(phase=Phase.INTENT, op="x/look", target="app", change="look", base_version=3)
    )
    harness.faults.calls.append("audit.append")
    wait(harness, 1)
    close_interrupted_intents(harness.context, harness.targets)
    yield "an intent that nobody settles"


def leaving(harness: EngineHarness) -> Iterator[str]:
    """A target moves to another secret, and is taken out of the configuration."""
    harness.run()
    wait(harness, 12)
    harness.run()
    yield "-"
    harness.vault.put("secret/moved", {"OTHER": "stays"})
    harness.targets = (target(path="secret/moved"),)
    harness.has_served.clear()
    harness.run(full=True)
    yield "moved to another secret"
    harness.vault.put("secret/other", {"OTHER": "stays"})
    harness.targets = (target("other", path="secret/other"),)
    wait(harness, 1)
    harness.run(full=True)
    yield "taken out of the configuration"


@pytest.mark.parametrize(
    "life",
    [
        a_full_rotation,
        a_rollback,
        crashes,
        crashes_of_a_removal,
        operator_edits,
        operator_edits_in_quarantine,
        adoption,
        rejections,
        commands,
        leaving,
    ],
    ids=lambda scenario: scenario.__name__,
)
def test_a_scenario_matches_its_golden_trace(
    life: Callable[[EngineHarness], Iterator[str]],
) -> None:
    harness = EngineHarness()
    recorder = TraceRecorder(harness)
    for title in life(harness):
        trace = recorder.take_trace()
        if title != "-":  # "-" ends setup steps, which other traces cover
            assert trace == golden_trace(title)
