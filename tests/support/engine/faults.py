"""The rows of the fault table: everything that can go wrong at one call of a run.

A `tests.support.fakes.faults.Kind` affects a single call. A `Fault` may also persist (a sealed
Vault), return wrong data (the keys of another account), or be an out-of-band change at that moment
(an operator deletes the ledger or overwrites the field).
"""

import hashlib
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any

from rotator.core.keys.model import NewKeySpec
from rotator.core.reasons import Reason
from rotator.engine.operations.hold import release_hold
from rotator.engine.operations.retire import retire_keys
from rotator.errors import (
    AuditUnavailableError,
    OutcomeUnknownError,
    RejectedError,
    TransientError,
)
from tests.support.engine.harness import PATH, EngineHarness, operation
from tests.support.engine.invariants import FIELD, BrokenInvariantError
from tests.support.fakes.faults import Kind
from tests.support.fakes.vault import StoredVersion

LEDGER = "state/targets/app"
REMOVALS = frozenset({"openrouter.disable", "openrouter.delete"})

OUTAGE_DURATION = timedelta(minutes=20)
"""The default duration of a persistent fault: four times the claim timeout."""

HOUR = timedelta(hours=1)
STALE_BY = timedelta(minutes=5)
"""The maximum age of the data that a stale read returns."""

_CALLS_BACK = 8
"""A stale read shows the account as it was this many calls ago, within `STALE_BY`."""

Effect = Callable[[], Any]
Interceptor = Callable[[str, bool, Effect], Any]


@dataclass(frozen=True, slots=True)
class Fault:
    """One row of the fault table.

    Attributes:
        name: the row's name. It is part of the seed that selects the sampled calls.
        inject: schedules the fault in a harness, at the call with the given number.
        applies_to: returns whether the fault can make a difference at a call with the given name.
        extra_time: how much longer than usual a run with this fault needs to converge.
    """

    name: str
    inject: Callable[[EngineHarness, int], None]
    applies_to: Callable[[str], bool] = lambda _: True
    extra_time: timedelta = timedelta()


def of_kind(kind: Kind, applies_to: Callable[[str], bool] = lambda _: True) -> Fault:
    """Return the table row for a fault that the fakes implement."""

    def inject(harness: EngineHarness, number: int) -> None:
        harness.faults.plan[number] = kind

    return Fault(str(kind), inject, applies_to)


# Ways to inject a fault.


def before(harness: EngineHarness, number: int, action: Callable[[], None]) -> None:
    """Run an action just before the call with the given number."""
    previous = harness.faults.before_each

    def before_each(service: str, name: str, is_write: bool) -> None:
        if len(harness.faults.calls) + 1 == number:
            action()
        previous(service, name, is_write)

    harness.faults.before_each = before_each


def intercept_calls(harness: EngineHarness, interceptor: Interceptor) -> None:
    """Route every call that reaches a service through `interceptor(call, is_write, effect)`."""
    previous = harness.faults.intercept

    def intercept(service: str, name: str, is_write: bool, effect: Effect) -> Any:
        return previous(
            service, name, is_write, lambda: interceptor(f"{service}.{name}", is_write, effect)
        )

    harness.faults.intercept = intercept


def once(
    interceptor: Callable[[EngineHarness, str, bool, Effect], Any],
) -> Callable[[EngineHarness, int], None]:
    """Return an injector that intercepts a single call."""

    def inject(harness: EngineHarness, number: int) -> None:
        def at_that_call(call: str, is_write: bool, effect: Effect) -> Any:
            if len(harness.faults.calls) == number:
                return interceptor(harness, call, is_write, effect)
            return effect()

        intercept_calls(harness, at_that_call)

    return inject


def for_a_while(
    interceptor: Callable[[EngineHarness, str, bool, Effect], Any],
    duration: timedelta = OUTAGE_DURATION,
) -> Callable[[EngineHarness, int], None]:
    """Return an injector that intercepts all calls for a duration, starting at the given call."""

    def inject(harness: EngineHarness, number: int) -> None:
        deadline: list[datetime] = []

        def until_deadline(call: str, is_write: bool, effect: Effect) -> Any:
            if deadline and harness.clock.now() < deadline[0]:
                return interceptor(harness, call, is_write, effect)
            return effect()

        intercept_calls(harness, until_deadline)
        before(harness, number, lambda: deadline.append(harness.clock.now() + duration))

    return inject


def out_of_band(action: Callable[[EngineHarness], None]) -> Callable[[EngineHarness, int], None]:
    """Return an injector that runs an out-of-band change just before the given call."""
    return lambda harness, number: before(harness, number, lambda: action(harness))


def later(harness: EngineHarness, after: timedelta, action: Callable[[], None]) -> None:
    """Schedule an out-of-band change after a delay."""
    harness.late.effects.append((harness.clock.now() + after, action))


def service_of(*services: str) -> Callable[[str], bool]:
    """Return a predicate for calls to any of the services."""
    return lambda call: call.split(".")[0] in services


# Faulty responses.


def rate_limited(
    retry_after: Callable[[EngineHarness], float | None],
) -> Callable[[EngineHarness, str, bool, Effect], Any]:
    """Return an interceptor that responds with HTTP 429 and the given ``Retry-After``."""

    def intercept(harness: EngineHarness, call: str, is_write: bool, effect: Effect) -> Any:
        del is_write, effect
        service, name = call.split(".")
        raise TransientError(
            service,
            name,
            "too many requests",
            status=429,
            retry_after=retry_after(harness),
            pauses_writes=service == "openrouter",
        )

    return intercept


def until_midnight(harness: EngineHarness) -> float:
    """Return the seconds until midnight UTC, when a daily quota resets."""
    now = harness.clock.now()
    midnight = now.replace(hour=0, minute=0, second=0, microsecond=0) + timedelta(days=1)
    return (midnight - now).total_seconds()


def another_account(harness: EngineHarness, call: str, is_write: bool, effect: Effect) -> Any:
    """Respond as if the management key belonged to another account, which has none of our keys."""
    del harness
    match call:
        case "openrouter.list":
            return ()
        case "openrouter.get" | "openrouter.delete":
            return None
        case _ if is_write and call.startswith("openrouter"):
            raise RejectedError("openrouter", call, "not found", status=404)
    return effect()


def listing_repeats(harness: EngineHarness, call: str, is_write: bool, effect: Effect) -> Any:
    """Fail a key listing as the adapter does if a page is repeated, skipped or truncated."""
    del harness, is_write
    if call == "openrouter.list":
        raise TransientError("openrouter", "list keys", "a page repeats keys of an earlier one")
    return effect()


def sealed(harness: EngineHarness, call: str, is_write: bool, effect: Effect) -> Any:
    """Respond as a sealed or standby Vault."""
    del harness, is_write
    if call.startswith("vault"):
        raise TransientError("vault", call, "Vault is sealed", status=503)
    return effect()


def read_only(harness: EngineHarness, call: str, is_write: bool, effect: Effect) -> Any:
    """Respond as a Vault with read-only storage: HTTP 500, so a write's outcome is unknown."""
    del harness
    if is_write and call.startswith("vault"):
        raise OutcomeUnknownError("vault", call, "cannot write to readonly storage", status=500)
    return effect()


def forbidden(harness: EngineHarness, call: str, is_write: bool, effect: Effect) -> Any:
    """Respond as a Vault whose policy no longer allows writes."""
    del harness
    if is_write and call.startswith("vault"):
        raise RejectedError("vault", call, "permission denied", status=403)
    return effect()


def disk_full(harness: EngineHarness, call: str, is_write: bool, effect: Effect) -> Any:
    """Fail every audit append before it is written."""
    del harness, is_write
    if call == "audit.append":
        raise AuditUnavailableError("append: no space left on device")
    return effect()


def not_acknowledged(harness: EngineHarness, call: str, is_write: bool, effect: Effect) -> Any:
    """Write every audit append, but report it as failed."""
    del harness, is_write
    response = effect()
    if call == "audit.append":
        raise AuditUnavailableError("append: written, but not acknowledged")
    return response


def all_keys_rejected(harness: EngineHarness, call: str, is_write: bool, effect: Effect) -> Any:
    """Reject every key that is verified."""
    del harness, is_write
    return None if call == "openrouter.whoami" else effect()


def new_keys_rejected(younger_than: timedelta) -> Callable[[EngineHarness, str, bool, Effect], Any]:
    """Return an interceptor that rejects keys until they reach a minimum age."""

    def intercept(harness: EngineHarness, call: str, is_write: bool, effect: Effect) -> Any:
        del is_write
        if call != "openrouter.whoami":
            return effect()
        now, rejected = harness.clock.now(), harness.account.rejected_keys
        young = {
            key.hash
            for key in harness.account.keys.values()
            if key.created_at is not None and now - key.created_at < younger_than
        }
        harness.account.rejected_keys = rejected | young
        try:
            return effect()
        finally:
            harness.account.rejected_keys = rejected

    return intercept


def stale_read(harness: EngineHarness, number: int) -> None:
    """Make one read return slightly outdated data."""
    history: list[tuple[datetime, dict[str, Any]]] = []
    previous = harness.faults.before_each

    def record_keys(service: str, name: str, is_write: bool) -> None:
        history.append((harness.clock.now(), dict(harness.account.keys)))
        previous(service, name, is_write)

    harness.faults.before_each = record_keys

    def intercept(harness: EngineHarness, call: str, is_write: bool, effect: Effect) -> Any:
        if is_write:
            return effect()
        since = harness.clock.now() - STALE_BY
        recent = [keys for at, keys in history[-_CALLS_BACK:] if at >= since]
        keys, paths = harness.account.keys, harness.vault.paths
        behind = {
            path: versions[:-1] if versions and versions[-1].created_time > since else versions
            for path, versions in paths.items()
        }
        harness.account.keys, harness.vault.paths = recent[0], behind
        try:
            return effect()
        finally:
            harness.account.keys, harness.vault.paths = keys, paths

    once(intercept)(harness, number)


def one_version_behind(harness: EngineHarness, call: str, is_write: bool, effect: Effect) -> Any:
    """Make a Vault read return the previous version, regardless of its age."""
    if is_write or not call.startswith("vault"):
        return effect()
    paths = harness.vault.paths
    harness.vault.paths = {path: versions[:-1] for path, versions in paths.items()}
    try:
        return effect()
    finally:
        harness.vault.paths = paths


def hours_late(harness: EngineHarness, number: int) -> None:
    """Apply the call's effect seven hours late, long after its claim was recovered."""
    harness.faults.very_late_by = 7 * HOUR
    harness.faults.plan[number] = Kind.VERY_LATE


def slow_within_the_claim(harness: EngineHarness, number: int) -> None:
    """Stall the call until the last quarter of the claim timeout, but not beyond it."""
    harness.faults.slow_by = timedelta(minutes=4)
    harness.faults.plan[number] = Kind.SLOW


def management_key_rejected(harness: EngineHarness) -> None:
    """Reject the management key temporarily."""
    harness.account.manages = False

    def restore() -> None:
        harness.account.manages = True

    later(harness, OUTAGE_DURATION, restore)


# Out-of-band changes to the secret.


def _put(harness: EngineHarness, **fields: object) -> None:
    harness.vault.put(PATH, {**(harness.vault.current(PATH) or {}), **fields})


def other_field_written(harness: EngineHarness) -> None:
    """An operator changes another field of the secret."""
    harness.checker.other_field_value = f"written at call {len(harness.faults.calls) + 1}"
    _put(harness, OTHER=harness.checker.other_field_value)


def foreign_value_pasted(harness: EngineHarness) -> None:
    """An operator pastes a foreign value over the key, and restores the key an hour later."""
    data = harness.vault.current(PATH) or {}
    value = data.get(FIELD)
    if value == "pasted by hand":
        return
    _put(harness, **{FIELD: "pasted by hand"})
    harness.exempt_keys.add(harness.served_hash() or "")

    def restore() -> None:
        fields = dict(harness.vault.current(PATH) or {})
        if fields.pop(FIELD) != "pasted by hand":
            raise BrokenInvariantError("a foreign value was overwritten")
        harness.has_served.discard("app")
        harness.vault.put(PATH, fields | ({FIELD: value} if value is not None else {}))

    later(harness, HOUR, restore)


def console_key_pasted(harness: EngineHarness) -> None:
    """An operator creates a key in the console and pastes it over the served key."""
    minted = harness.account.make(NewKeySpec("made by hand", limit=50.0, limit_reset="daily"))
    _put(harness, **{FIELD: minted.secret.reveal()})


def old_value_pasted(harness: EngineHarness) -> None:
    """An operator restores the previous value, provided that its key still exists."""
    values = [(version.data or {}).get(FIELD) for version in harness.vault.paths[PATH]]
    served = values[-1]
    old = next((value for value in reversed(values) if value not in (None, served)), None)
    key = hashlib.sha256(old.encode()).hexdigest() if old is not None else None
    if served is None or key not in harness.account.keys:
        return
    ledger, calls = harness.ledger(), harness.faults.calls
    removing = ledger is not None and ledger.claim is not None and ledger.claim.key == key
    if removing and "vault.read" in (calls[-1], calls[-2]):
        harness.checker.restored_too_late.add(key)
    harness.exempt_keys.add(key)
    _put(harness, **{FIELD: old})
    # If the key was already disabled, the next reconcile enables it: at the latest, the resync.
    later(harness, HOUR + OUTAGE_DURATION, lambda: harness.exempt_keys.discard(key))


def secret_recreated(harness: EngineHarness) -> None:
    """An operator deletes the secret with its history, and rewrites it up to the same version."""
    versions = harness.vault.paths[PATH]
    harness.vault.paths[PATH] = [
        StoredVersion(version.data, harness.vault._next_timestamp()) for version in versions
    ]


# Out-of-band changes to the ledger.


def _before_ledger_change(harness: EngineHarness) -> list[StoredVersion]:
    """Warn the invariant checker of an out-of-band ledger change, and return the versions."""
    harness.checker.record_lost_claim()
    return harness.vault.paths.get(LEDGER) or []


def ledger_removed(harness: EngineHarness) -> None:
    """The ledger is deleted with all its versions."""
    _before_ledger_change(harness)
    harness.vault.paths.pop(LEDGER, None)


def ledger_deleted(harness: EngineHarness) -> None:
    """The ledger's current version is deleted. Its version number is not reused."""
    versions = _before_ledger_change(harness)
    if versions:
        versions[-1] = StoredVersion(None, versions[-1].created_time)


def ledger_rolled_back(harness: EngineHarness) -> None:
    """An operator makes an older version current, as ``vault kv rollback`` does."""
    versions = _before_ledger_change(harness)
    if versions:
        older = versions[max(0, len(versions) - 4)]
        versions.append(StoredVersion(older.data, harness.vault._next_timestamp()))


def ledger_restored(harness: EngineHarness) -> None:
    """Vault is restored from a backup that lacks the ledger's last two versions."""
    versions = _before_ledger_change(harness)
    del versions[max(1, len(versions) - 2) :]


def ledger_corrupted(harness: EngineHarness) -> None:
    """The ledger is overwritten with garbage, and repaired half an hour later."""
    versions = _before_ledger_change(harness)
    if not versions or versions[-1].data == {"garbage": True}:
        return
    good = versions[-1].data
    versions.append(StoredVersion({"garbage": True}, harness.vault._next_timestamp()))

    def repair() -> None:
        harness.vault.paths[LEDGER].append(StoredVersion(good, harness.vault._next_timestamp()))

    later(harness, HOUR / 2, repair)


_openrouter = service_of("openrouter")
_vault = service_of("vault")
_audit = service_of("audit")
_both = service_of("openrouter", "vault")


def is_write_call(call: str) -> bool:
    """Return whether a call changes state in OpenRouter or Vault."""
    return call in REMOVALS or call in (
        "openrouter.create",
        "openrouter.attach",
        "openrouter.detach",
        "vault.write",
        "vault.write_ledger",
    )


KEY_CHANGES = REMOVALS | {"openrouter.create", "openrouter.enable", "vault.write"}
"""The calls that create, publish, disable, enable or delete a key."""


def changes_a_key(cell: tuple[int, str]) -> bool:
    """Return whether a numbered call is one at which every run must inject every fault."""
    return cell[1] in KEY_CHANGES


def _is_read_call(call: str) -> bool:
    return not _audit(call) and not is_write_call(call)


FAULTS: tuple[Fault, ...] = (
    *(of_kind(kind) for kind in Kind),
    Fault("429 without a delay", once(rate_limited(lambda _: None)), _both),
    Fault("429 until midnight", once(rate_limited(until_midnight)), _openrouter, 24 * HOUR),
    Fault("another account, once", once(another_account), _openrouter),
    Fault("another account", for_a_while(another_account, 2 * HOUR), extra_time=6 * HOUR),
    Fault("management key refused", out_of_band(management_key_rejected)),
    Fault(
        "listing repeats a page",
        for_a_while(listing_repeats, 2 * HOUR),
        lambda call: call == "openrouter.list" or is_write_call(call),
    ),
    Fault("Vault sealed", for_a_while(sealed)),
    Fault("Vault read-only", for_a_while(read_only)),
    Fault("Vault forbids writes", for_a_while(forbidden)),
    Fault("disk full", for_a_while(disk_full)),
    Fault("appends not acknowledged", for_a_while(not_acknowledged)),
    Fault("no key accepted", for_a_while(all_keys_rejected)),
    Fault("new keys lag", for_a_while(new_keys_rejected(timedelta(seconds=60)))),
    Fault("new keys refused", for_a_while(new_keys_rejected(HOUR))),
    Fault("stale read", stale_read, _is_read_call),
    Fault("one version behind", once(one_version_behind), lambda call: call.startswith("vault")),
    Fault("hours late", hours_late, is_write_call),
    Fault("slow within the claim", slow_within_the_claim),
    Fault("other field written", out_of_band(other_field_written)),
    Fault("foreign value pasted", out_of_band(foreign_value_pasted)),
    Fault("console key pasted", out_of_band(console_key_pasted), extra_time=12 * HOUR),
    Fault("old value pasted", out_of_band(old_value_pasted)),
    Fault("secret recreated", out_of_band(secret_recreated)),
    Fault("ledger removed", out_of_band(ledger_removed)),
    Fault("ledger deleted", out_of_band(ledger_deleted)),
    Fault("ledger rolled back", out_of_band(ledger_rolled_back)),
    Fault("ledger restored", out_of_band(ledger_restored)),
    Fault("ledger corrupted", out_of_band(ledger_corrupted)),
)
"""Every row of the fault table."""


def converge_with_operator(harness: EngineHarness) -> None:
    """Run until steady state, and act as the operator where rotator waits for one.

    Three situations need an operator. A key that was never used has no evidence of being drained,
    so it must be retired manually. A value that was restored twice within one period is contested
    until the hold is released. Keys that a restored ledger does not track must be adopted.
    """
    try:
        return harness.converge()
    except BrokenInvariantError:
        ledger = harness.ledger()
        if (
            ledger is not None
            and ledger.hold is not None
            and ledger.hold.reason is Reason.CONTESTED
        ):
            release_hold(operation(harness.context, harness.targets[0]))
            harness.run_for(HOUR)
            ledger = harness.ledger()
        if ledger is not None and ledger.unexplained:
            harness.adopt_all()
            harness.run_for(12 * HOUR)
            ledger = harness.ledger()
        for entry in ledger.retiring if ledger is not None else ():
            if entry.hash not in harness.checker.last_served and entry.disabled_at is None:
                retire_keys(operation(harness.context, harness.targets[0]), entry.hash)
    return harness.converge()
