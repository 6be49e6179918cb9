"""Ten processes rotate keys on one allowlist over HTTP while an operator edits the same list."""

import itertools
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from threading import Barrier, Event
from typing import Any

import pytest

from rotator.adapters.openrouter import OpenRouterIssuer, OpenRouterSettings
from rotator.core.keys.model import NewKeySpec
from rotator.core.model.request import OperatorRequest
from rotator.core.model.snapshot import PlannerSettings, ProcessIdentity
from rotator.engine.context import Context
from rotator.engine.fleet import Fleet
from rotator.engine.rate_limiter import RateLimiter
from rotator.engine.resync import resync
from rotator.sandbox.openrouter import ALLOWLIST_FIELDS, OpenRouterAccount
from rotator.sandbox.server import Sandbox
from rotator.secret import Secret
from tests.support.clock import ShiftedClock
from tests.support.engine.harness import CLAIM_TIMEOUT, INSTALLATION, PATH, target
from tests.support.engine.invariants import FIELD
from tests.support.fakes.audit import FakeAudit, FakeTrail
from tests.support.fakes.faults import Faults
from tests.support.fakes.vault import FakeLedgers, FakeSecrets, FakeVault

PROCESSES, ROTATIONS = 10, 2


class Process:
    """A process with its own client and its own target, which serves a console key."""

    def __init__(self, sandbox: Sandbox, clock: ShiftedClock, name: str) -> None:
        self.targets = (target(name),)
        self.vault, faults = FakeVault(clock.now), Faults(clock.now, clock.sleep)
        settings = OpenRouterSettings(base_url=sandbox.openrouter_url)
        self.issuer = OpenRouterIssuer(settings, lambda: Secret(sandbox.management_key), clock)
        draws = itertools.count(1)
        self.context = Context(
            clock=clock,
            issuer=self.issuer,
            secrets=FakeSecrets(self.vault, faults),
            ledgers=FakeLedgers(self.vault, faults),
            audit=FakeAudit(FakeTrail(clock.now), faults),
            identity=ProcessIdentity("test", INSTALLATION, name, None, None),
            settings=PlannerSettings(CLAIM_TIMEOUT, timedelta(days=7), 3),
            rate_limiter=RateLimiter(clock, 6000),
            new_id=lambda: f"{name}{next(draws):015x}",
            refresh_target=lambda unchanged: unchanged,
            fleet=Fleet.for_targets(self.targets),
        )
        created = self.issuer.create(NewKeySpec("made by hand", limit=5.0, limit_reset="daily"))
        self.vault.put(PATH, {FIELD: created.secret.reveal()})

    def run(self, request: OperatorRequest | None = None) -> None:
        resync(self.context, self.targets, get_request=lambda _: request)

    def served(self) -> str:
        return Secret((self.vault.current(PATH) or {})[FIELD]).sha256()


@pytest.mark.parametrize("path", list(ALLOWLIST_FIELDS))
@pytest.mark.slow
def test_concurrent_rotations_leave_every_served_key_on_the_allowlist_and_never_empty_it(
    path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock, lists, change = ShiftedClock(), list[Any](), OpenRouterAccount.change_list

    def noted(*call: Any) -> dict[str, Any]:
        result = change(*call)
        lists.append(result["data"][ALLOWLIST_FIELDS[path]])
        return result

    monkeypatch.setattr(OpenRouterAccount, "change_list", noted)
    with Sandbox(with_vault=False, now=clock.now) as sandbox:
        processes = [Process(sandbox, clock, f"{number:x}") for number in range(PROCESSES)]
        theirs = [processes[0].issuer.create(NewKeySpec("of a person")).key.hash for _ in range(2)]
        first = [process.served() for process in processes]
        place = sandbox.account.add_list(path, theirs[0], *first)
        begin, finished = Barrier(PROCESSES), Event()

        def rotate(process: Process) -> None:
            process.run()
            begin.wait(60)
            for _ in range(ROTATIONS):
                process.run(OperatorRequest())

        def edit() -> None:
            """Repeatedly save a slightly outdated allowlist, as a page of the console does."""
            while not finished.is_set():
                shown = {*(sandbox.account.listed_in(path, place) or ())}
                finished.wait(0.02)
                body = {ALLOWLIST_FIELDS[path]: sorted(shown ^ {theirs[1]})}
                sandbox.account.change_list(path, f"Bearer {sandbox.management_key}", place, body)

        with ThreadPoolExecutor(PROCESSES + 1) as pool:
            edit_future = pool.submit(edit)
            try:
                list(pool.map(rotate, processes))
            finally:
                finished.set()
            edit_future.result()
        clock.shift += timedelta(minutes=10)
        for process in processes:
            process.run()
        listed = sandbox.account.listed_in(path, place) or []
        for process in processes:
            process.issuer.close()

    served = {replica.served() for replica in processes}
    assert served.isdisjoint(first)
    assert {theirs[0], *served} <= {*listed}
    assert all(lists)
