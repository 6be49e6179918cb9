"""A key is in use while any field in Vault holds it, even a field outside the configuration."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta

from rotator.core.keys.model import NewKeySpec
from rotator.core.ledger.model import ClaimKind
from rotator.core.model.outcome import ResultCode
from rotator.core.model.request import OperatorRequest
from rotator.core.target import AccessState, DeadlineAction, Target
from rotator.engine.operations.rotate import rotate_key
from rotator.engine.reconcile import ReconcileReport
from rotator.errors import RejectedError
from rotator.ports import SecretVersion
from tests.support.fakes.vault import FakeSecrets
from tests.unit.engine.harness import PATH, POLICY, Lab, operation, target
from tests.unit.engine.invariants import FIELD

SEARCH = "secret/search"
LONG = timedelta(hours=30)
"""Until an unused old key is disabled and deleted."""


def shared(*names: str) -> tuple[Lab, str]:
    """Two secrets that hold one key, which a person made, and a configuration with some of them."""
    lab = Lab(targets=tuple(_both()[name] for name in names or ("app", "search")))
    made = lab.account.make(NewKeySpec("one for all"))
    for path in (PATH, SEARCH):
        lab.vault.put(path, {"OTHER": "stays", FIELD: made.secret.reveal()})
    lab.excused.add(made.key.hash)
    lab.run(full=True)
    lab.account.use(made.key.hash)
    return lab, made.key.hash


def _both() -> dict[str, Target]:
    return {"app": target(), "search": target("search", path=SEARCH)}


def configure(lab: Lab, *names: str) -> None:
    """Write another configuration, and start the process anew: it remembers nothing."""
    lab.targets = tuple(_both()[name] for name in names)
    lab.process.boot()


def rotate(lab: Lab, name: str = "app") -> None:
    """Rotate a target by hand: a command is a process of its own."""
    wanted = next(each for each in lab.targets if each.name == name)
    outcome = rotate_key(operation(lab.another().context, wanted), OperatorRequest())
    assert outcome.verdict is ResultCode.ROTATED, outcome


def sentences(report: ReconcileReport) -> str:
    assert report.plan is not None
    return " ".join(each.sentence for each in report.plan.findings)


def test_a_key_stays_enabled_while_a_removed_target_serves_it() -> None:
    lab, key = shared()
    rotate(lab)
    configure(lab, "app")
    lab.live(LONG)
    assert lab.account.accepts(key)
    assert SEARCH in sentences(lab.run())
    lab.vault.put(SEARCH, {"OTHER": "stays"})
    lab.live(LONG)
    assert key not in lab.account.keys, "nobody holds it any more"


def test_a_key_stays_enabled_while_a_target_in_another_configuration_serves_it() -> None:
    lab, key = shared("search")
    configure(lab, "app")  # no process ever knows both
    lab.run(full=True)
    rotate(lab)
    lab.live(LONG)
    assert lab.account.accepts(key)
    assert SEARCH in sentences(lab.run())


def test_a_manually_disabled_key_is_not_deleted_while_another_configuration_serves_it() -> None:
    lab, key = shared("search")
    configure(lab, "app")
    lab.run(full=True)
    rotate(lab)
    lab.account.change(key, disabled=True)
    lab.live(LONG)
    assert key in lab.account.keys, "whoever disabled it can still enable it"


def test_an_old_key_stays_enabled_if_it_is_restored_into_an_unconfigured_field() -> None:
    lab, key = shared("search")
    value = lab.vault.current(SEARCH)
    rotate(lab, "search")
    configure(lab, "app")
    lab.vault.put(SEARCH, value or {})
    lab.run(full=True)
    rotate(lab)
    lab.live(LONG)
    assert lab.account.accepts(key)
    assert SEARCH in sentences(lab.run())


def test_an_application_outside_of_the_configuration_has_a_grace_period_too() -> None:
    lab, key = shared()
    rotate(lab)
    configure(lab, "app")
    lab.live(LONG)
    lab.vault.put(SEARCH, {"OTHER": "stays", FIELD: "another key"})
    lab.vault.put(SEARCH, {"OTHER": "changes", FIELD: "another key"})
    lab.live(lab.targets[0].policy.grace / 2)
    assert lab.account.accepts(key), "it may still use what it read before"
    lab.live(LONG)
    assert key not in lab.account.keys


class Closed(FakeSecrets):
    """Secrets of which one may not be read."""

    def read(self, path: str, version: int | None = None) -> SecretVersion:
        if path == SEARCH:
            needs = "permission denied; needs read on secret/data/search"
            raise RejectedError("vault", f"read {path}", needs, status=403)
        return super().read(path, version)


def close(lab: Lab) -> None:
    secrets = Closed(lab.vault, lab.faults)
    lab.process.context = replace(lab.context, secrets=secrets)


def test_a_forbidden_field_protects_its_last_key_and_the_finding_names_the_capability() -> None:
    lab, key = shared()
    rotate(lab)
    configure(lab, "app")
    close(lab)
    lab.live(LONG)
    assert lab.account.accepts(key)
    assert "needs read on secret/data/search" in sentences(lab.run())


def test_a_deleted_field_no_longer_protects_its_key() -> None:
    lab, key = shared()
    rotate(lab)
    configure(lab, "app")
    lab.vault.delete(SEARCH)
    lab.live(LONG)
    assert key not in lab.account.keys


def test_a_leaked_key_is_disabled_even_if_an_unconfigured_field_holds_it() -> None:
    lab, key = shared()
    configure(lab, "app")
    outcome = rotate_key(operation(lab.context, lab.targets[0]), OperatorRequest(compromised=True))
    assert outcome.verdict is ResultCode.ROTATED, outcome
    assert not lab.account.accepts(key)
    assert f"{SEARCH}#{FIELD} may still have an old key, which is now rejected" in outcome.detail
    assert "`rotator rotate search --compromised`" in outcome.detail


def test_no_rotation_waits_for_a_field_outside_of_the_configuration() -> None:
    lab, key = shared()
    configure(lab, "app")
    lab.live(timedelta(hours=13))
    assert lab.served_hash() != key
    assert lab.account.accepts(key)


def test_ending_a_target_leaves_a_key_enabled_while_an_unconfigured_field_holds_it() -> None:
    lab, key = shared()
    configure(lab, "app")
    lab.targets = (replace(lab.targets[0], access=AccessState.ENDED),)
    report = lab.run(full=True)
    assert lab.account.accepts(key)
    assert SEARCH in sentences(report)
    lab.vault.put(SEARCH, {"OTHER": "stays"})
    lab.run(full=True)
    assert not lab.account.accepts(key)


def test_no_suspension_waits_for_a_field_outside_of_the_configuration() -> None:
    lab, key = shared()
    configure(lab, "app")
    lab.targets = (replace(lab.targets[0], access=AccessState.SUSPENDED),)
    lab.run(full=True)
    assert not lab.account.accepts(key)


def test_a_key_is_kept_if_it_is_restored_into_another_target_just_before_its_disable() -> None:
    lab, key = shared()
    value = lab.vault.current(SEARCH)
    rotate(lab, "search")
    rotate(lab)
    lab.excused.add(lab.served_hash(SEARCH) or "")
    done: list[bool] = []

    def put_back(service: str, name: str, acts: bool) -> None:
        claim = (ledger := lab.ledger()) and ledger.claim
        if not done and claim and claim.kind is ClaimKind.DISABLE:
            done.append(True)
            lab.vault.put(SEARCH, value or {})

    lab.faults.choose = put_back
    lab.live(timedelta(hours=3))
    assert done
    assert lab.account.accepts(key)


def test_after_the_deadline_the_finding_advises_rotating_the_other_target() -> None:
    lab, key = shared()
    rotate(lab)
    for _ in range(8):
        lab.live(timedelta(hours=1))
        lab.account.use(key)
    report = lab.run()
    assert "`rotator rotate search`" in sentences(report)
    assert "retire" not in sentences(report)
    assert lab.account.accepts(key)


def test_a_key_that_was_shared_before_the_upgrade_is_found_by_the_other_ledger() -> None:
    lab, key = shared()
    rotate(lab)
    book = lab.vault.current("state/targets/app") or {}
    for each in book["retiring"]:
        del each["elsewhere"]  # no earlier release wrote it
    lab.vault.put("state/targets/app", book)
    configure(lab, "app")
    lab.live(LONG)
    assert lab.account.accepts(key)


def test_an_old_key_stays_while_an_application_uses_it_whose_ledger_is_damaged() -> None:
    drain = replace(POLICY.drain, then=DeadlineAction.DISABLE)
    app, search = (replace(each, policy=replace(POLICY, drain=drain)) for each in _both().values())
    lab = Lab(targets=(app, search))
    lab.run(full=True)
    value, key = lab.vault.current(PATH) or {}, lab.served_hash() or ""
    lab.vault.put(SEARCH, value)
    lab.vault.put("state/targets/search", {"what": "?"})
    rotate(lab)
    lab.live(timedelta(hours=6))
    assert lab.account.accepts(key)
    lab.vault.put(SEARCH, lab.vault.current(PATH) or {})
    for _ in range(20):
        lab.account.use(key)
        lab.live(timedelta(minutes=9))
    assert lab.account.accepts(key), "its application has not read the new one yet"
    lab.live(LONG)
    assert key not in lab.account.keys
