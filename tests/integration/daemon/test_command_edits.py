"""A daemon applies the edit of `add` or `remove`, and no other edit."""

import os
import threading
from contextlib import contextmanager

import pytest

from rotator.core.ledger.edits.leaks import MarkCompromised
from rotator.daemon.controller import reconciler
from rotator.daemon.jobs import Job
from rotator.engine import resync
from rotator.engine.actions import rotate
from rotator.engine.operations.ledger_edits import edit_ledger
from rotator.engine.rate_limiter import RateLimiter
from rotator.engine.reconcile import reconcile
from rotator.sandbox.openrouter import key_hash
from rotator.services.add import vault_secrets
from rotator.services.common import daemon_reload
from rotator.wiring.approved_edits import locate_approval
from tests.support.daemon.harness import running, wait_until_resynced
from tests.support.scenarios.existing_keys import run
from tests.support.stand import CALM, eventually

APPLIED = "has applied this change"
LIMIT = ("add", "--name", "shop", "--limit", "5/month", "--yes")
HOOK = '[[hook]]\non = "before_disable"\ncall = ["true"]\n'
WEBHOOK = '[[hook]]\non = "published"\ncall = "http://127.0.0.1:9/"\nsecret = { env = "SIGNING" }\n'


@pytest.fixture(autouse=True)
def _installed(stand, monkeypatch):
    monkeypatch.setattr(daemon_reload, "_POLL_SECONDS", 0.02)
    monkeypatch.setattr(daemon_reload, "_MAX_WAIT_SECONDS", 120.0)  # for a busy machine
    stand.write(["billing", "shop"])
    run(stand, "run", "--once")


@contextmanager
def following(stand):
    """Run a daemon whose file a thread follows, as the main thread of `rotator run` does."""
    done = threading.Event()

    def follow():
        while not done.wait(0.02):
            daemon.follow_file(done.is_set)

    with running(stand) as daemon:
        wait_until_resynced(daemon)
        eventually(lambda: "is running" in run(stand, "status"), "the daemon is recorded")
        thread = threading.Thread(target=follow)
        thread.start()
        try:
            yield daemon
        finally:
            done.set()
            thread.join()


def append(stand, text):
    stand.path.write_text(stand.path.read_text() + text)


def list_names(daemon):
    return [target.name for target in daemon.state.config.targets]


def wait_for_status(stand, text):
    eventually(lambda: text in run(stand, "status", code=None), text)


def test_the_daemon_applies_a_limit_and_a_new_target(stand):
    stand.put(stand.make_key(), "new")
    with following(stand) as daemon:
        assert APPLIED in run(stand, *LIMIT)
        eventually(lambda: stand.issued()[stand.served("shop")]["limit"] == 5, "the limit is set")
        output = run(stand, "add", "secret/apps/new", "--yes")
        assert APPLIED in output
        assert "SIGHUP" not in output + run(stand, "status")
        assert list_names(daemon) == ["billing", "shop", "new"]
    assert locate_approval(stand.path).stat().st_mode & 0o777 == 0o644
    run(stand, "uninstall", "--yes")
    assert not locate_approval(stand.path).exists()


def test_without_a_daemon_no_approval_is_written(stand):
    assert "has not" not in run(stand, *LIMIT)
    assert not locate_approval(stand.path).exists()


def test_a_revocation_is_no_outage_and_creates_no_key(stand):
    with following(stand) as daemon:
        keys = stand.issued().keys()
        output = run(stand, "remove", "shop", "--revoke", "--yes")
        assert APPLIED in output
        assert "may keep the target" not in output
        assert list_names(daemon) == ["billing"]
    assert stand.issued().keys() == keys
    assert stand.issued()[stand.served("shop")]["disabled"]
    events = [event["event"] for event in stand.events()]
    assert events.index("process.reload") < events.index("key.disable")


@contextmanager
def pausing_shop(monkeypatch, owner, step):
    """Pause shop's reconcile before a step. At the end, let that reconcile finish."""
    is_paused, may_continue, has_finished = (threading.Event() for _ in range(3))
    worker = threading.local()
    original = getattr(owner, step)

    def pause(*args, **options):
        if getattr(worker, "target", None) == "shop":
            worker.was_paused = True
            is_paused.set()
            may_continue.wait(120)
        return original(*args, **options)

    def track(context, target, **options):
        worker.target = target.name
        worker.was_paused = False
        report = reconcile(context, target, **options)
        if worker.was_paused:
            has_finished.set()
        return report

    monkeypatch.setattr(owner, step, pause)
    for module in (reconciler, resync):
        monkeypatch.setattr(module, "reconcile", track)
    try:
        yield is_paused
    finally:
        may_continue.set()
    eventually(has_finished.is_set, "the paused reconcile has finished")


@pytest.mark.parametrize(
    ("options", "on_disabled"), [("", "hold"), ("--revoke", "hold"), ("--revoke", "rotate")]
)
def test_a_waiting_rotation_ends_with_its_target(stand, monkeypatch, options, on_disabled):
    stand.write(["billing", "shop"], f'{CALM}\non_disabled = "{on_disabled}"')
    served = stand.served("shop")
    with following(stand) as daemon, pausing_shop(monkeypatch, RateLimiter, "acquire") as is_paused:
        daemon.rotate_all()
        eventually(is_paused.is_set, "shop's rotation waits")
        assert APPLIED in run(stand, "remove", "shop", *options.split(), "--yes")
    assert stand.served("shop") == served
    events = [event["event"] for event in stand.events() if event.get("target") == "shop"]
    assert "target.attention" not in events


def test_a_rotation_that_has_its_permit_does_not_claim_a_removed_target(stand, monkeypatch):
    """A revocation writes the ledger only after the reload, so no conflict stops that claim."""
    served = stand.served("shop")
    step = "read_inherited_attachments"
    with running(stand) as daemon, pausing_shop(monkeypatch, rotate, step) as is_paused:
        wait_until_resynced(daemon)
        daemon.rotate_all()
        eventually(is_paused.is_set, "shop's rotation has its permit")
        stand.write(["billing"])
        daemon.reload()
    assert stand.served("shop") == served


@pytest.mark.parametrize("has_leaked", [False, True])
def test_a_key_that_is_published_during_a_removal_is_delivered(stand, monkeypatch, has_leaked):
    old = stand.value("shop")
    file = stand.folder / "shop.env"
    file.write_text(f"OPENROUTER_API_KEY={old}\n")
    file.chmod(0o600)
    append(stand, f'files = ["{file}"]\n')
    with running(stand) as daemon, pausing_shop(monkeypatch, rotate, "_verify_key") as is_paused:
        wait_until_resynced(daemon)
        if has_leaked:
            shop = daemon.state.registry.find_configured(["shop"])
            edit_ledger(daemon.state.context, shop, MarkCompromised())
        daemon.rotate_all()
        eventually(is_paused.is_set, "shop has a new key")
        stand.write(["billing"])
        daemon.reload()
    assert stand.value("shop") != old
    assert stand.value("shop") in file.read_text()
    assert stand.issued()[key_hash(old)]["disabled"] is has_leaked


def test_a_waiting_limit_is_not_set_after_the_removal_of_its_target(stand, monkeypatch):
    with following(stand), pausing_shop(monkeypatch, RateLimiter, "acquire") as is_paused:
        assert APPLIED in run(stand, *LIMIT)
        eventually(is_paused.is_set, "shop's limit waits")
        assert APPLIED in run(stand, "remove", "shop", "--yes")
    assert stand.issued()[stand.served("shop")]["limit"] is None


def test_a_manual_edit_is_shown_and_keeps_a_command_s_edit_waiting(stand):
    with following(stand) as daemon:
        append(stand, HOOK)
        wait_for_status(stand, "has not loaded the latest edit")
        assert f"SIGHUP to process {os.getpid()}" in run(stand, "check", "--strict")
        assert "because the file has another edit" in run(stand, "remove", "shop", "--yes")
        run(stand, "run", "--once")  # must not hide the daemon
        assert (list_names(daemon), daemon.state.config.hooks) == (["billing", "shop"], ())
        assert "SIGHUP" in run(stand, "status")
        daemon.reload()
        eventually(lambda: "SIGHUP" not in run(stand, "status"), "the reload is recorded")
        assert len(daemon.state.context.hooks.find("billing")) == 1


def test_an_earlier_approval_does_not_cover_the_same_manual_edit(stand):
    original = stand.path.read_text()
    with following(stand) as daemon:
        assert APPLIED in run(stand, "remove", "shop", "--yes")
        edited = stand.path.read_text()
        stand.path.write_text(original)
        daemon.reload()
        stand.path.write_text(edited)
        wait_for_status(stand, "SIGHUP")
        assert list_names(daemon) == ["billing", "shop"]


def test_a_command_that_is_killed_after_its_edit_leaves_the_edit_shown(stand, monkeypatch):
    def die(*_):
        raise KeyboardInterrupt

    monkeypatch.setattr(daemon_reload, "approve_edit", die)
    with following(stand) as daemon:
        run(stand, "remove", "shop", "--yes", code=None)
        wait_for_status(stand, "SIGHUP")
        assert list_names(daemon) == ["billing", "shop"]


def test_a_daemon_catches_up_with_several_commands(stand, monkeypatch):
    monkeypatch.setattr(daemon_reload, "_MAX_WAIT_SECONDS", 0.0)
    with running(stand) as daemon:
        eventually(lambda: "is running" in run(stand, "status"), "the daemon is recorded")
        assert "has not confirmed" in run(stand, *LIMIT)
        run(stand, "remove", "billing", "--yes")
        daemon.follow_file(lambda: False)
        assert [(one.name, one.key.limit) for one in daemon.state.config.targets] == [("shop", 5)]


def test_a_replica_follows_although_the_recorded_daemon_has_stopped(stand):
    with following(stand) as survivor:
        with running(stand) as other:
            eventually(lambda: other._liveness._recorded_digests, "the other daemon is recorded")
        run(stand, "remove", "shop", "--yes")
        eventually(lambda: list_names(survivor) == ["billing"], "the edit is applied")


def test_the_daemon_waits_for_a_first_push_but_another_command_does_not(embedded):
    embedded.write(["billing", "shop"])
    run(embedded, "run", "--once")
    log, gate = embedded.folder / "log", embedded.folder / "gate"
    push = f"cat > /dev/null; echo >> {log}; while [ ! -e {gate} ]; do sleep 0.05; done"
    with following(embedded) as daemon:
        adding = embedded.start("add", "--name", "ci", "--push", push, "--yes")
        eventually(log.exists, "the push has begun")
        daemon.follow_file(lambda: False)
        assert list_names(daemon) == ["billing", "shop"]
        assert APPLIED in run(embedded, "remove", "shop", "--yes")
        gate.touch()
        assert APPLIED in " ".join(adding.communicate(timeout=120)[0].split())
        assert list_names(daemon) == ["billing", "ci"]


def test_of_two_first_pushes_the_faster_does_not_wait_for_the_slower(embedded):
    def start_adding(name):
        log, gate = (embedded.folder / f"{name}.{suffix}" for suffix in ("log", "gate"))
        push = f"cat > /dev/null; echo >> {log}; while [ ! -e {gate} ]; do sleep 0.05; done"
        process = embedded.start("add", "--name", name, "--push", push, "--yes")
        eventually(log.exists, "the push has begun")
        return process, gate

    embedded.write(["billing"])
    run(embedded, "run", "--once")
    with following(embedded) as daemon:
        outputs = []
        for process, gate in [start_adding("fast"), start_adding("slow")]:
            gate.touch()
            outputs.append(" ".join(process.communicate(timeout=120)[0].split()))
        assert "when another `rotator add` has finished its delivery" in outputs[0]
        assert "may have stopped" not in outputs[0]
        assert APPLIED in outputs[1]
        assert list_names(daemon) == ["billing", "fast", "slow"]


def test_commands_that_add_vault_secrets_concurrently_all_succeed(stand, monkeypatch):
    lock_config = vault_secrets.lock_config

    def lose_the_race(*arguments):
        monkeypatch.setattr(vault_secrets, "lock_config", lock_config)
        stand.write(["billing", "shop", "other"])
        return lock_config(*arguments)

    stand.put(stand.make_key(), "new")
    monkeypatch.setattr(vault_secrets, "lock_config", lose_the_race)
    run(stand, "add", "secret/apps/new", "--yes")
    assert [one.name for one in stand.config().targets] == ["billing", "shop", "other", "new"]


def test_an_approval_that_cannot_be_written_is_named(stand):
    locate_approval(stand.path).mkdir()
    with following(stand):
        assert ".reload cannot be written (Is a directory): reload the" in run(stand, *LIMIT)


@pytest.mark.parametrize("has_variable", [True, False])
def test_a_hook_needs_a_restart_only_if_the_daemon_lacks_its_secret(
    stand, monkeypatch, has_variable
):
    if has_variable:
        monkeypatch.setenv("SIGNING", "secret")
    with following(stand) as daemon:
        append(stand, WEBHOOK)
        wait_for_status(stand, "systemctl reload" if has_variable else "systemctl restart")
        daemon.reload()
        assert len(daemon.state.config.hooks) == has_variable


def test_both_replicas_apply_an_edit_and_neither_hides_the_other_s_unloaded_edit(stand):
    with following(stand) as first, following(stand) as second:
        assert APPLIED in run(stand, "remove", "shop", "--yes")
        eventually(lambda: list_names(first) == list_names(second) == ["billing"], "both reload")
        append(stand, HOOK)
        wait_for_status(stand, "has not loaded")
        first.reload()
        eventually(lambda: second._liveness._digests.has_unloaded_edit, "the edit is seen")
        for daemon in (first, second, first):
            daemon._jobs[Job.LIVENESS].start()
            daemon._jobs[Job.LIVENESS].join(30)
        assert "has not loaded" in run(stand, "status")
