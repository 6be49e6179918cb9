"""A key is in use while any field in Vault holds it, even a field outside the configuration."""

from copy import replace
from datetime import timedelta

import pytest

from rotator.core.ledger.model import ClaimKind
from rotator.core.model.outcome import ResultCode
from rotator.core.model.request import OperatorRequest
from rotator.core.target import AccessState, DeadlineAction
from rotator.engine.observation.secret_fields import read_key_location
from rotator.engine.operations.rotate import rotate_key
from rotator.engine.reconcile import ReconcileReport
from rotator.errors import MissingMountError, RejectedError, TransientError
from rotator.ports import SecretVersion
from tests.support.engine.harness import PATH, POLICY, EngineHarness, operation, target
from tests.support.engine.invariants import FIELD
from tests.support.fakes.vault import FakeLedgers, FakeSecrets
from tests.unit.engine.observation.shared_key_harness import (
    SEARCH,
    _both,
    configure,
    harness_with_shared_key,
)

LONG = timedelta(hours=30)
"""Long enough for an unused old key to be disabled and deleted."""


def rotate(harness: EngineHarness, name: str = "app") -> None:
    """Rotate a target manually, in a separate process as a command does."""
    wanted = next(target for target in harness.targets if target.name == name)
    outcome = rotate_key(operation(harness.start_process().context, wanted), OperatorRequest())
    assert outcome.verdict is ResultCode.ROTATED, outcome


def finding_messages(report: ReconcileReport) -> str:
    assert report.plan is not None
    return " ".join(finding.sentence for finding in report.plan.findings)


def test_a_key_stays_enabled_while_a_removed_target_serves_it() -> None:
    harness, key = harness_with_shared_key()
    rotate(harness)
    configure(harness, "app")
    harness.run_for(LONG)
    assert harness.account.accepts(key)
    assert SEARCH in finding_messages(harness.run())
    harness.vault.put(SEARCH, {"OTHER": "stays"})
    harness.run_for(LONG)
    assert key not in harness.account.keys, "nobody holds it any more"


def test_a_key_stays_enabled_while_a_target_in_another_configuration_serves_it() -> None:
    harness, key = harness_with_shared_key("search")
    configure(harness, "app")  # no process ever knows both
    harness.run(full=True)
    rotate(harness)
    harness.run_for(LONG)
    assert harness.account.accepts(key)
    assert SEARCH in finding_messages(harness.run())


def test_a_manually_disabled_key_is_not_deleted_while_another_configuration_serves_it() -> None:
    harness, key = harness_with_shared_key("search")
    configure(harness, "app")
    harness.run(full=True)
    rotate(harness)
    harness.account.change(key, disabled=True)
    harness.run_for(LONG)
    assert key in harness.account.keys, "whoever disabled it can still enable it"


@pytest.mark.slow
def test_an_old_key_stays_enabled_if_it_is_restored_into_an_unconfigured_field() -> None:
    harness, key = harness_with_shared_key("search")
    value = harness.vault.current(SEARCH)
    rotate(harness, "search")
    configure(harness, "app")
    harness.vault.put(SEARCH, value or {})
    harness.run(full=True)
    rotate(harness)
    harness.run_for(LONG)
    assert harness.account.accepts(key)
    assert SEARCH in finding_messages(harness.run())


@pytest.mark.slow
def test_an_application_outside_of_the_configuration_has_a_grace_period_too() -> None:
    harness, key = harness_with_shared_key()
    rotate(harness)
    configure(harness, "app")
    harness.run_for(LONG)
    harness.vault.put(SEARCH, {"OTHER": "stays", FIELD: "another key"})
    harness.vault.put(SEARCH, {"OTHER": "changes", FIELD: "another key"})
    harness.run_for(harness.targets[0].policy.grace / 2)
    assert harness.account.accepts(key), "it may still use what it read before"
    harness.run_for(LONG)
    assert key not in harness.account.keys


class DeniedSecrets(FakeSecrets):
    """A secret store that denies reads of search's secret."""

    def read(self, path: str, version: int | None = None) -> SecretVersion:
        if path == SEARCH:
            needs = "permission denied; needs read on secret/data/search"
            raise RejectedError("vault", f"read {path}", needs, status=403)
        return super().read(path, version)


def deny_search_secret(harness: EngineHarness) -> None:
    secrets = DeniedSecrets(harness.vault, harness.faults)
    harness.process.context = replace(harness.context, secrets=secrets)


def test_a_forbidden_field_protects_its_last_key_and_the_finding_names_the_capability() -> None:
    harness, key = harness_with_shared_key()
    rotate(harness)
    configure(harness, "app")
    deny_search_secret(harness)
    harness.run_for(LONG)
    assert harness.account.accepts(key)
    assert "needs read on secret/data/search" in finding_messages(harness.run())


def test_a_deleted_field_no_longer_protects_its_key() -> None:
    harness, key = harness_with_shared_key()
    rotate(harness)
    configure(harness, "app")
    harness.vault.delete(SEARCH)
    harness.run_for(LONG)
    assert key not in harness.account.keys


def test_a_leaked_key_is_disabled_even_if_an_unconfigured_field_holds_it() -> None:
    harness, key = harness_with_shared_key()
    configure(harness, "app")
    outcome = rotate_key(
        operation(harness.context, harness.targets[0]), OperatorRequest(compromised=True)
    )
    assert outcome.verdict is ResultCode.ROTATED, outcome
    assert not harness.account.accepts(key)
    assert f"{SEARCH}#{FIELD} may still have an old key, which is now rejected" in outcome.detail
    assert "`rotator rotate search --compromised`" in outcome.detail


def test_no_rotation_waits_for_a_field_outside_of_the_configuration() -> None:
    harness, key = harness_with_shared_key()
    configure(harness, "app")
    harness.run_for(timedelta(hours=13))
    assert harness.served_hash() != key
    assert harness.account.accepts(key)


def test_ending_a_target_leaves_a_key_enabled_while_an_unconfigured_field_holds_it() -> None:
    harness, key = harness_with_shared_key()
    configure(harness, "app")
    harness.targets = (replace(harness.targets[0], access=AccessState.ENDED),)
    report = harness.run(full=True)
    assert harness.account.accepts(key)
    assert SEARCH in finding_messages(report)
    harness.vault.put(SEARCH, {"OTHER": "stays"})
    harness.run(full=True)
    assert not harness.account.accepts(key)


def test_no_suspension_waits_for_a_field_outside_of_the_configuration() -> None:
    harness, key = harness_with_shared_key()
    configure(harness, "app")
    harness.targets = (replace(harness.targets[0], access=AccessState.SUSPENDED),)
    harness.run(full=True)
    assert not harness.account.accepts(key)


def test_a_key_is_kept_if_it_is_restored_into_another_target_just_before_its_disable() -> None:
    harness, key = harness_with_shared_key()
    value = harness.vault.current(SEARCH)
    rotate(harness, "search")
    rotate(harness)
    harness.exempt_keys.add(harness.served_hash(SEARCH) or "")
    triggered: list[bool] = []

    def put_back(service: str, name: str, is_write: bool) -> None:
        claim = (ledger := harness.ledger()) and ledger.claim
        if not triggered and claim and claim.kind is ClaimKind.DISABLE:
            triggered.append(True)
            harness.vault.put(SEARCH, value or {})

    harness.faults.choose = put_back
    harness.run_for(timedelta(hours=3))
    assert triggered
    assert harness.account.accepts(key)


def test_after_the_deadline_the_finding_advises_rotating_the_other_target() -> None:
    harness, key = harness_with_shared_key()
    rotate(harness)
    for _ in range(8):
        harness.run_for(timedelta(hours=1))
        harness.account.use(key)
    report = harness.run()
    assert "`rotator rotate search`" in finding_messages(report)
    assert "retire" not in finding_messages(report)
    assert harness.account.accepts(key)


def test_a_key_that_was_shared_before_the_upgrade_is_found_by_the_other_ledger() -> None:
    harness, key = harness_with_shared_key()
    rotate(harness)
    document = harness.vault.current("state/targets/app") or {}
    for entry in document["retiring"]:
        del entry["elsewhere"]  # no earlier release wrote it
    harness.vault.put("state/targets/app", document)
    configure(harness, "app")
    harness.run_for(LONG)
    assert harness.account.accepts(key)


@pytest.mark.slow
def test_an_old_key_stays_while_an_application_uses_it_whose_ledger_is_damaged() -> None:
    drain = replace(POLICY.drain, then=DeadlineAction.DISABLE)
    app, search = (
        replace(target, policy=replace(POLICY, drain=drain)) for target in _both().values()
    )
    harness = EngineHarness(targets=(app, search))
    harness.run(full=True)
    value, key = harness.vault.current(PATH) or {}, harness.served_hash() or ""
    harness.vault.put(SEARCH, value)
    harness.vault.put("state/targets/search", {"what": "?"})
    rotate(harness)
    harness.run_for(timedelta(hours=6))
    assert harness.account.accepts(key)
    harness.vault.put(SEARCH, harness.vault.current(PATH) or {})
    for _ in range(20):
        harness.account.use(key)
        harness.run_for(timedelta(minutes=9))
    assert harness.account.accepts(key), "its application has not read the new one yet"
    harness.run_for(LONG)
    assert key not in harness.account.keys


def remove_mount(harness: EngineHarness, path: str, error: type = MissingMountError) -> None:
    """Make each read of a path fail, by default as after a move of its mount."""
    versions = harness.vault.versions

    def read(asked: str):
        if asked == path:
            raise error("vault", f"read {path}", "Vault has nothing at secret/", status=404)
        return versions(asked)

    harness.vault.versions = read


@pytest.mark.parametrize("error", [MissingMountError, RejectedError, TransientError])
def test_only_a_missing_mount_releases_a_key_from_a_peer_s_former_location(error) -> None:
    harness, key = harness_with_shared_key()
    rotate(harness)
    rotate(harness, "search")
    harness.vault.paths["kv/search"] = harness.vault.paths.pop(SEARCH)
    remove_mount(harness, SEARCH, error)
    app, search = harness.targets
    harness.targets = (app, replace(search, secret=replace(search.secret, path="kv/search")))
    harness.run_for(LONG)
    assert harness.account.accepts(key) is (error is not MissingMountError)


def test_a_key_stays_enabled_if_the_mount_of_another_configuration_s_target_has_moved() -> None:
    harness, key = harness_with_shared_key()
    rotate(harness)
    configure(harness, "app")
    remove_mount(harness, SEARCH)
    harness.run_for(LONG)
    assert harness.account.accepts(key)
    assert SEARCH in finding_messages(harness.run())


def test_a_moved_field_that_is_a_target_again_does_not_block_the_key_that_it_had() -> None:
    harness, key = harness_with_shared_key()
    rotate(harness)
    configure(harness, "app")
    harness.run_for(LONG)
    assert harness.account.accepts(key)

    del harness.vault.paths[f"{FakeLedgers.prefix}targets/search"], harness.vault.paths[SEARCH]
    remove_mount(harness, SEARCH)
    harness.process.boot()
    harness.run_for(LONG)
    assert "add a target for its new path" in finding_messages(harness.run())

    harness.targets += (target("moved", path="kv/search"),)
    harness.run_for(LONG)
    assert not harness.account.accepts(key)


def test_a_missing_mount_at_the_configured_path_is_not_a_missing_secret() -> None:
    harness = EngineHarness()
    remove_mount(harness, PATH)
    with pytest.raises(MissingMountError):
        read_key_location(harness.context, target(), target().secret)


def remove_target_after_a_move(*, has_mount_moved: bool) -> tuple[EngineHarness, str, str]:
    """Rotate a target, move it to `kv/app` and remove it. Also return the old key and its value."""
    harness = EngineHarness(targets=tuple(_both().values()))
    harness.vault.put(SEARCH, {"OTHER": "stays"})
    harness.run()
    key, value = harness.served_hash(), harness.vault.current(PATH)[FIELD]
    rotate(harness)
    harness.vault.put("kv/app", harness.vault.current(PATH))
    if has_mount_moved:
        remove_mount(harness, PATH)
    harness.targets = (target(path="kv/app"), _both()["search"])
    harness.run()
    configure(harness, "search")
    return harness, key, value


@pytest.mark.parametrize("has_mount_moved", [True, False])
def test_an_old_key_stays_while_a_removed_target_s_last_path_serves_it(has_mount_moved) -> None:
    harness, key, value = remove_target_after_a_move(has_mount_moved=has_mount_moved)
    harness.vault.put("kv/app", {"OTHER": "stays", FIELD: value})
    harness.run_for(timedelta(hours=4))
    assert harness.account.accepts(key)

    harness.vault.put("kv/app", {"OTHER": "stays", FIELD: "another value"})
    harness.run_for(timedelta(hours=4))
    assert not harness.account.accepts(key)


def test_a_removed_target_s_last_path_does_not_keep_a_leaked_key_enabled() -> None:
    harness, key, value = remove_target_after_a_move(has_mount_moved=True)
    harness.vault.put("kv/app", {"OTHER": "stays", FIELD: value})
    path = f"{FakeLedgers.prefix}targets/app"
    ledger = harness.vault.current(path)
    harness.exempt_keys.add(key)
    leaked = {"compromised": True, "why": "compromised", "removal": "at_once"}
    harness.vault.put(path, {**ledger, "retiring": [{**ledger["retiring"][0], **leaked}]})
    harness.run(full=True)
    assert not harness.account.accepts(key)
