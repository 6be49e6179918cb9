"""What other teams do in Vault: a writer that undoes each rotation, and a move of the mount.

With `sync_dead_key`, the writer's key is deleted or revoked, and the writer also repeats its unchanged
value, until Vault has dropped the working key's version. Each put-back then needs a repair.

The true state keeps its first paths, which the invariant checkers use. A move changes only the
paths at which rotator's processes find the secrets. That old keys finish after a move is part of
every run's convergence.
"""

import random
from copy import replace
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any

from rotator.core.ledger.model import Ledger
from rotator.core.target import Target
from rotator.engine.storage.delivery_records import delivery_document_name
from rotator.errors import MissingMountError
from tests.simulation.operator_actions import delete_key
from tests.simulation.ports import STALE_BY
from tests.simulation.scenario import Injection
from tests.support.engine.invariants import FIELD, BrokenInvariantError, extract_key
from tests.support.fakes.applications import hash_key
from tests.support.fakes.vault import FakeLedgers

if TYPE_CHECKING:
    from tests.simulation.run import Simulation

FIRST_MOUNT, MOVED_MOUNT = "secret/", "moved/"
LEDGERS = f"{FakeLedgers.prefix}targets/"
KEPT_VERSIONS = 10
"""Vault's default. It applies only to the secret that `sync_dead_key` writes."""

MAX_PUT_BACKS = 100
"""Ends `undo_rotations`, which a revoked key would otherwise keep busy at every poll for days."""

REWRITES = (0, 3, 12, 12)
"""How often `sync_dead_key` may repeat its unchanged value after a put-back."""

REWRITE_SECONDS = 5.0
SYNC_SECONDS = 2 * 3600.0
"""How long `sync_dead_key` continues after the revocation: time for eight new keys."""

CONTESTED_KEY_INTERVAL = timedelta(minutes=15)
_REPAIR_REASONS = ("gone", "disabled", "expired", "put_back_compromised")


class VaultChanges:
    """Performs the changes, and checks how each ledger records a put-back or a move.

    Attributes:
        repeated_put_backs: how often a ledger has recorded a key's second put-back.
    """

    def __init__(self, sim: Simulation) -> None:
        self.repeated_put_backs = 0
        self._sim = sim
        self._mount = self._configured_mount = FIRST_MOUNT
        self._writer: tuple[Target, float] | None = None
        self._writers_value: Any = None
        self._put_backs = 0
        self._syncs_dead_key = self._is_revoked = False
        self._rng = random.Random(f"{sim.scenario.seed}/writer")
        self._hook_runs: dict[str, dict[tuple[str, str, datetime], datetime]] = {}
        self._last_put_backs: dict[str, str] = {}
        check_write = sim.vault.on_write

        def on_write(path: str) -> None:
            check_write(path)
            self._check_ledger(path)
            self._notice_rotation(path)

        sim.vault.on_write = on_write
        sim.delivery.on_hook = self._check_hook

    def perform(self, injection: Injection, target: Target) -> None:
        """Start the writer or move the mount. The injection's seconds delay what follows."""
        if injection.name in ("undo_rotations", "sync_dead_key"):
            self._syncs_dead_key = injection.name == "sync_dead_key"
            self._writer = target, injection.seconds
            self._notice_rotation(target.secret.path)
        else:
            self._mount = MOVED_MOUNT
            self._sim.scheduler.schedule(injection.seconds, self._correct_configuration)

    # The writer

    def stop_writer(self) -> None:
        self._writer = None

    def _notice_rotation(self, path: str) -> None:
        """Keep a copy of the first key, and write it back after each change of the field."""
        if self._writer is None or path != self._writer[0].secret.path:
            return
        value = (self._sim.vault.current(path) or {}).get(FIELD)
        self._writers_value = self._writers_value or value
        if value != self._writers_value:
            self._sim.scheduler.schedule(self._writer[1], self._put_back)

    def _put_back(self, rewrites_left: int | None = None) -> None:
        """Write the copy if the field has another value, or else as one of the rewrites."""
        if self._writer is None:
            return
        sim, target = self._sim, self._writer[0]
        path = target.secret.path
        data = sim.vault.current(path)
        if data is None or data.get(FIELD) is None:
            return
        if data[FIELD] != self._writers_value:
            sim.log("world", f"a pipeline puts the first key of {target.name} back")
            sim.checker.rotation_requests[target.name] += 1  # a running command may rotate again
        elif rewrites_left is None:
            return
        if self._syncs_dead_key and not self._is_revoked:
            self._revoke_copy(target)
            sim.scheduler.schedule(REWRITE_SECONDS, self._put_back)
            return
        sim.injected += 1
        with sim.checker.operator_action():
            sim.vault.put(path, {**data, FIELD: self._writers_value})
        if self._syncs_dead_key:
            for version in sim.vault.paths[path][:-KEPT_VERSIONS]:
                version.data = None
            left = self._rng.choice(REWRITES) if rewrites_left is None else rewrites_left
            if left:
                sim.scheduler.schedule(REWRITE_SECONDS, lambda: self._put_back(left - 1))
        else:
            self._put_backs += 1
            if self._put_backs == MAX_PUT_BACKS:
                self.stop_writer()

    def _revoke_copy(self, target: Target) -> None:
        """Report the writer's key as leaked, or delete it in the console."""
        sim = self._sim
        self._is_revoked = True
        sim.scheduler.schedule(SYNC_SECONDS, self.stop_writer)
        key_hash = hash_key(extract_key(self._writers_value))
        if key_hash not in sim.account.keys:
            return
        if target in sim.targets and self._rng.random() < 0.5:
            sim.stop_leak(target, key_hash)
        else:
            with sim.checker.operator_action():
                delete_key(sim, key_hash)

    # The mount

    def _correct_configuration(self) -> None:
        self._configured_mount = MOVED_MOUNT
        self._sim.configure(tuple(target for target in self._sim.targets))

    def as_configured(self, target: Target) -> Target:
        """Return a target with the path that the configuration file has now."""
        path = target.secret.path.replace(FIRST_MOUNT, self._configured_mount)
        return replace(target, secret=replace(target.secret, path=path))

    def resolve(self, path: str) -> str:
        """Return the true state's path for a path that a process uses, or raise Vault's 404."""
        if path.startswith(FakeLedgers.prefix):
            return path
        if not path.startswith(self._mount):
            raise MissingMountError("vault", f"use {path}", "no handler for route", status=404)
        return FIRST_MOUNT + path.removeprefix(self._mount)

    # The invariants

    def _check_ledger(self, path: str) -> None:
        if not path.startswith(LEDGERS):
            return
        checker, name = self._sim.checker, path.removeprefix(LEDGERS)
        documents = [version.data for version in self._sim.vault.paths.get(path, ())[-2:]]
        change = getattr(checker.sent and checker.sent.intent, "change", None)
        if checker.in_operator_action or len(documents) < 2 or None in documents:
            self._last_put_backs.pop(name, None)  # the record was lost with the ledger
            self._hook_runs.pop(name, None)
            return
        before, after = documents
        if change == "claim":
            self._check_key_rate(name, before, after)
        elif change == "deliver_again" or after.get("failure"):
            self._hook_runs.pop(name, None)
        served_before, served = before.get("served"), after.get("served")
        # A removal includes a release, unless it keeps the hold.
        is_released = change == "release" or (change == "remove_target" and not after["hold"])
        if is_released or (change == "moved" and not served):
            self._last_put_backs.pop(name, None)
        elif change == "moved" and served["due_from"] != served_before["due_from"]:
            raise BrokenInvariantError(f"the move of {name} has restarted its schedule")
        elif change == "value_seen" and served and before.get("foreign"):
            self._last_put_backs.pop(name, None)  # this may count as a put-back or as a refill
        elif change == "value_seen" and served and served_before:
            old_keys = {key["hash"] for key in (*before["retiring"], *before["deleted"])}
            if served["hash"] in old_keys - {served_before["hash"]}:
                self._check_put_back(name, served["hash"], after["hold"])

    def _check_key_rate(self, name: str, before: Any, after: Any) -> None:
        """Check that a contested target's repair creates no key soon after its newest key."""
        claim = after.get("claim") or {}
        is_repair = claim.get("kind") == "rotate" and claim["reason"] in _REPAIR_REASONS
        if not is_repair or (before.get("hold") or {}).get("reason") != "contested":
            return
        sim = self._sim
        now = sim.scheduler.now()
        served = before["served"]
        worked_until = (
            now
            if sim.account.accepts(served["hash"])
            else sim.checker.invalidated_at.get(served["hash"])
        )
        may_work = worked_until is not None and now - worked_until < sim.scenario.claim_timeout
        if claim["reason"] == "put_back_compromised" and may_work:
            return
        for key in (served, *before["retiring"]):
            if key["minted_at"] and not key.get("never_served"):
                age = now - datetime.fromisoformat(key["minted_at"])
                if age < CONTESTED_KEY_INTERVAL:
                    raise BrokenInvariantError(f"{name} is contested, but gets a key after {age}")

    def _check_hook(self, holder: str, name: str, hook: str, ledger: Ledger) -> None:
        """Check that a put-back causes one delivery: none of a deleted key, and one of its repair.

        Each process may deliver, because a delivery holds no claim. A process repeats a hook only
        after a fault, a failure, a request or an overtaken delivery.
        """
        sim = self._sim
        served = ledger.served
        if ledger.put_back is None:
            return
        is_deleted = served.hash in sim.checker.usage_at_manual_delete
        if (
            is_deleted
            and served.hash == ledger.put_back.hash
            and sim.checker.invalidated_at[served.hash] + STALE_BY < served.published_at
        ):
            raise BrokenInvariantError(f"a hook runs for the deleted key {served.hash[:8]}")
        runs = self._hook_runs.setdefault(name, {})
        run = holder, hook, served.published_at
        record = sim.vault.current(FakeLedgers.prefix + delivery_document_name(name))
        if "overwritten " in str(record):
            runs.clear()  # an overtaken delivery makes this one start again, after its last hook
            return
        disturbed_at = sim.delivery.disturbed_at.get(holder)
        if run in runs and (disturbed_at is None or disturbed_at < runs[run]):
            raise BrokenInvariantError(f"{served.hash[:8]} is delivered twice by {holder}")
        runs[run] = sim.scheduler.now()

    def _check_put_back(self, name: str, key_hash: str, hold: Any) -> None:
        if self._last_put_backs.get(name) == key_hash:
            self.repeated_put_backs += 1
            if hold is None:
                raise BrokenInvariantError(
                    f"{key_hash[:8]} is put back again, but {name} is not contested"
                )
        self._last_put_backs[name] = key_hash
