"""What other teams do in Vault: a writer that undoes each rotation, and a move of the mount.

The true state keeps its first paths, which the invariant checkers use. A move changes only the
paths at which rotator's processes find the secrets. That old keys finish after a move is part of
every run's convergence.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from rotator.core.target import Target
from rotator.errors import MissingMountError
from tests.simulation.scenario import Injection
from tests.support.engine.invariants import FIELD, BrokenInvariantError
from tests.support.fakes.vault import FakeLedgers

if TYPE_CHECKING:
    from tests.simulation.run import Simulation

FIRST_MOUNT, MOVED_MOUNT = "secret/", "moved/"
LEDGERS = f"{FakeLedgers.prefix}targets/"
MAX_PUT_BACKS = 60
"""After this many, the writer is corrected. rotator replaces a deleted key at each put-back, so a
quick writer would fill a run with thousands of versions, which the checkers read at every call."""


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
        self._last_put_backs: dict[str, str] = {}
        check_write = sim.vault.on_write

        def on_write(path: str) -> None:
            check_write(path)
            self._check_ledger(path)
            self._notice_rotation(path)

        sim.vault.on_write = on_write

    def perform(self, injection: Injection, target: Target) -> None:
        """Start the writer or move the mount. The injection's seconds delay what follows."""
        if injection.name == "undo_rotations":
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

    def _put_back(self) -> None:
        if self._writer is None or self._put_backs == MAX_PUT_BACKS:
            return
        sim, target = self._sim, self._writer[0]
        data = sim.vault.current(target.secret.path)
        if data is None or data.get(FIELD) in (None, self._writers_value):
            return
        sim.log("world", f"a pipeline puts the first key of {target.name} back")
        self._put_backs += 1
        sim.injected += 1
        sim.checker.rotation_requests[target.name] += 1  # a running command may rotate again
        with sim.checker.operator_action():
            sim.vault.put(target.secret.path, {**data, FIELD: self._writers_value})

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
            return
        before, after = documents
        served_before, served = before.get("served"), after.get("served")
        if change == "release" or (change == "moved" and not served):
            self._last_put_backs.pop(name, None)
        elif change == "moved" and served["due_from"] != served_before["due_from"]:
            raise BrokenInvariantError(f"the move of {name} has restarted its schedule")
        elif change == "value_seen" and served and before.get("foreign"):
            self._last_put_backs.pop(name, None)  # this may count as a put-back or as a refill
        elif change == "value_seen" and served and served_before:
            old_keys = {key["hash"] for key in (*before["retiring"], *before["deleted"])}
            if served["hash"] in old_keys - {served_before["hash"]}:
                self._check_put_back(name, served["hash"], after["hold"])

    def _check_put_back(self, name: str, key_hash: str, hold: Any) -> None:
        if self._last_put_backs.get(name) == key_hash:
            self.repeated_put_backs += 1
            if hold is None:
                raise BrokenInvariantError(
                    f"{key_hash[:8]} is put back again, but {name} is not contested"
                )
        self._last_put_backs[name] = key_hash
