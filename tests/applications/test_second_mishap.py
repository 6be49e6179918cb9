"""The drill's table of revocations by complications: a second mishap causes no lasting outage."""

import re
import shlex
from contextlib import ExitStack

import pytest

from rotator.sandbox.faults import Fault, FaultKind
from rotator.sandbox.openrouter import key_hash
from tests.applications.drill import DaemonWithFiles, SingleRuns

pytestmark = pytest.mark.slow

HOUR = 3600


@pytest.fixture(params=["daemon", "runs"])
def drill(request, tmp_path, receiver):
    with ExitStack() as stack:
        if request.param == "runs":
            yield SingleRuns(stack, tmp_path, receiver)
        else:
            yield DaemonWithFiles(stack, tmp_path, receiver, request.getfixturevalue("real_vault"))


def deleted(drill, key):
    drill.account.set_deleted(key_hash(key))


def disabled(drill, key):
    drill.account.set_disabled(key_hash(key), disabled=True)


def expired(drill, key):
    drill.account._keys[key_hash(key)].expires_at = drill.time.now()


def leaked(drill, key):
    drill.machine.rotator("leaked", "--yes", given=key)
    assert not drill.machine.works(key)


def await_repair(drill):
    """Wait for the documented time: three minutes, or until the next run."""
    drill.wait(max(180, drill.interval))


def follow_status(drill):
    """Run the commands of the first sentence of `status` that has any, and return their names."""
    output = " ".join(drill.machine.rotator("status").stdout.split())
    sentence = next(text for text in output.split(". ") if "`rotator " in text)
    assert output.count("AMOUNT") <= 1
    commands = re.findall(r"`rotator ([^`]+)`", sentence.replace("AMOUNT", "100"))
    for command in commands:
        result = drill.machine.rotator(*shlex.split(command))
        needs_attention = command != commands[-1] or drill.restart_blocker.exists()
        assert result.exit_code in ((0, 3) if needs_attention else (0,)), result.output
    return [command.split()[0] for command in commands]


def recover(drill):
    """Require that all applications work again, and return the commands that were necessary."""
    await_repair(drill)
    commands = follow_status(drill) if drill.list_rejected() else []
    assert drill.list_rejected() == [], drill.machine.history
    return commands


def written_back(drill, revoke):
    drill.start("shop")
    key = drill.loaded_key("shop")
    revoke(drill, key)
    commands = recover(drill)
    drill.deploy("shop", key)
    assert "rollback" not in drill.machine.rotator("status").output
    return commands + recover(drill)


def failing_restart(drill, revoke):
    drill.start("shop")
    drill.restart_blocker.touch()
    revoke(drill, drill.loaded_key("shop"))
    await_repair(drill)
    commands = follow_status(drill) if revoke is disabled else []
    drill.wait(max(900, 5 * drill.interval))  # until the prompt attempts are used up
    status = " ".join(drill.machine.rotator("status").output.split())
    assert "tries only once a day" in status
    assert "keeps working" not in status
    assert status.count("Fix the cause") == 1
    assert re.search("`rotator [^`]+`", status)[0] == "`rotator deliver shop`"
    drill.restart_blocker.unlink()
    deadline = drill.time.monotonic() + HOUR + drill.interval
    while drill.list_rejected() and drill.time.monotonic() < deadline:
        drill.wait(drill.interval)
    return commands


def hold(drill, revoke):
    drill.start("shop")
    drill.run("hold", "shop", "--why", "a freeze")
    revoke(drill, drill.loaded_key("shop"))
    return recover(drill)


def lifetime_limit(drill, revoke):
    drill.start("shop", limit=100)
    drill.run("rotate", "shop")  # No poll or run has read the new key's spending yet.
    revoke(drill, drill.loaded_key("shop"))
    commands = recover(drill)
    assert drill.machine.look_up(drill.loaded_key("shop"))["limit"] <= 100
    return commands


def shared_key(drill, revoke):
    drill.start("shop", "search", shared_key=drill.create_key())
    revoke(drill, drill.loaded_key("shop"))
    return recover(drill)


# The commands that the operator must run. In all other cells, rotator repairs the outage alone.
REMEDIES = {
    written_back: {disabled: ["rotate"]},
    failing_restart: {disabled: ["rotate"]},
    hold: {deleted: ["rotate"], disabled: ["rotate"], expired: ["rotate"]},
    lifetime_limit: {deleted: ["add", "rotate"], disabled: ["rotate"]},
    shared_key: {disabled: ["rotate"]},
}


@pytest.mark.parametrize("revocation", [deleted, disabled, expired, leaked])
@pytest.mark.parametrize("complication", REMEDIES)
def test_the_application_works_in_time_or_after_the_first_remedy(drill, complication, revocation):
    assert complication(drill, revocation) == REMEDIES[complication].get(revocation, [])
    drill.send_requests()


def test_the_virtual_clock_leaves_a_healthy_target_ok(drill):
    drill.start("shop")
    drill.wait(drill.interval)
    assert [target["state"] for target in drill.machine.status()[1]["targets"]] == ["ok"]


def test_a_failed_lookup_of_a_written_back_key_is_repeated(drill):
    drill.start("shop")
    key = drill.loaded_key("shop")
    deleted(drill, key)
    recover(drill)
    details = " ".join(drill.machine.rotator("status", "shop").output.split())
    assert re.search(r"retiring [^.]+\. The key no longer exists", details)
    drill.sandbox.faults.add(Fault(kind=FaultKind.ERROR, path="*/keys/*", count=None))
    drill.deploy("shop", key)
    await_repair(drill)
    drill.sandbox.faults.add(Fault(kind=FaultKind.ERROR, path="*/keys", count=None))
    assert "fetch more details" not in drill.machine.rotator("plan").output
    drill.sandbox.faults.clear()
    assert drill.list_rejected() == ["shop"]
    assert recover(drill) == []
