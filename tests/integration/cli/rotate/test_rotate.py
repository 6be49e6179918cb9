"""`rotate`: the exit code 0 means that Vault serves the key whose hash was printed."""

import hashlib
import json
import re
import signal

import pytest

from rotator.errors import AuditUnavailableError
from rotator.sandbox.faults import Fault, FaultKind
from rotator.wiring import Runtime
from tests.integration.cli.confirmation import on_a_terminal
from tests.support.daemon.harness import running, wait_until_reconciled
from tests.support.stand import BLOCKING, CALM, FIELD, Stand, eventually

MINTED = Fault(
    kind=FaultKind.LATENCY,
    api="openrouter",
    method="POST",
    path="/api/v1/keys",
    seconds=60,
    effect=True,
)


def test_rotate_prints_both_hashes_and_serves_the_new_key(stand: Stand) -> None:
    stand.call("run", "--once")
    old = stand.served()
    result = stand.run("rotate", "billing-api")
    assert result.returncode == 0, result.stderr
    match = re.fullmatch(
        r"billing-api: ([0-9a-f]{12}) -> ([0-9a-f]{12}) \(version 2\)\n", result.stdout
    )
    assert match is not None, result.stdout
    assert match.group(1) == old[:12]
    assert match.group(2) == stand.served()[:12] != old[:12]


def test_rotate_makes_exactly_the_expected_vault_calls(stand: Stand) -> None:
    stand.call("rotate", "billing-api")
    stand.sandbox.calls.reset()
    stand.call("rotate", "billing-api")
    calls = [call for call in stand.sandbox.calls.last() if call.api == "vault"]
    secret, ledger = "apps/billing-api", "rotator/targets/billing-api"
    assert [f"{call.method} {call.path.removeprefix('/v1/secret/')}" for call in calls] == [
        "GET /v1/sys/internal/ui/mounts/secret/rotator/installation",  # once per process
        "GET data/rotator/installation",  # also once per process
        f"GET data/{ledger}",
        "GET data/rotator/spend/renamed",  # once per configuration
        f"GET metadata/{secret}",
        f"POST data/{ledger}",  # the claim
        f"GET data/{secret}",
        f"POST data/{secret}",
        f"GET data/{secret}",  # reads the published key back
        f"POST data/{ledger}",
    ]


def test_rotate_all_reports_each_target_separately(stand: Stand) -> None:
    stand.write(["a", "b", "c"])
    stand.call("run", "--once")
    before = {name: stand.served(name) for name in "abc"}
    stand.call("hold", "b", "--why", "lunch")
    outcomes = stand.document("rotate", "--all")["targets"]
    assert [row["name"] for row in outcomes] == ["a", "b", "c"]
    assert [row["result"] for row in outcomes] == ["rotated", "held", "rotated"]
    assert outcomes[1]["reason"] == "held"
    assert stand.served("b") == before["b"]
    for target in (outcomes[0], outcomes[2]):
        assert target["old"] == before[target["name"]]
        assert target["new"] == stand.served(target["name"]) != before[target["name"]]


def test_other_fields_of_the_secret_stay(stand: Stand) -> None:
    stand.sandbox.vault.write("apps/billing-api", {FIELD: stand.make_key(), "url": "x"})
    assert stand.call("rotate", "billing-api").exit_code == 0
    assert stand.sandbox.vault.read("apps/billing-api")["data"]["url"] == "x"


def test_a_compromised_key_is_disabled_before_it_returns(stand: Stand) -> None:
    stand.call("run", "--once")
    old = stand.served()
    assert stand.call("rotate", "billing-api", "--compromised").exit_code == 0
    assert stand.issued()[old]["disabled"]
    assert not stand.issued()[stand.served()]["disabled"]


def test_a_leaked_key_is_replaced_in_every_target_that_uses_it(stand: Stand) -> None:
    stand.write(["billing-api", "search"], policy=CALM)
    stand.call("run", "--once")
    value = stand.sandbox.vault.read("apps/billing-api")["data"][FIELD]
    stand.sandbox.vault.write("apps/search", {FIELD: value})
    leaked = stand.served()
    result = stand.call("rotate", "billing-api", "--compromised")
    assert result.exit_code == 0, result.output
    assert stand.issued()[leaked]["disabled"]
    search, billing = stand.served("search")[:12], stand.served()[:12]
    assert result.stdout.splitlines() == [
        f"search: {leaked[:12]} -> {search} (version 3), because it used a key of billing-api",
        f"billing-api: {leaked[:12]} -> {billing} (version 2); 1 old key disabled: {leaked[:12]}",
    ]


def test_a_leaked_key_does_not_wait_for_the_end_of_a_rate_limit(stand: Stand) -> None:
    stand.write(policy=CALM)
    stand.call("run", "--once")
    leaked = stand.served()
    for method in ("POST", "PATCH"):
        stand.sandbox.faults.add(
            Fault(kind=FaultKind.RATE_LIMIT, api="openrouter", method=method, retry_after=90000)
        )
    result = stand.call("rotate", "billing-api", "--compromised")
    assert result.exit_code == 0, result.output
    assert "HTTP 429" in result.stderr
    assert stand.issued()[leaked]["disabled"]


def test_status_and_plan_show_what_they_can_of_an_invalid_configuration_and_report_it(
    stand: Stand,
) -> None:
    stand.write(["billing-api"], policy=CALM)
    stand.call("run", "--once")
    stand.path.write_text(stand.path.read_text() + "sise = 3\n")
    for command in ("status", "plan"):
        result = stand.call(command)
        assert result.exit_code == 2, result.output
        assert "skipping invalid configuration: " in result.stderr
        assert "no targets" in result.stdout


def test_an_invalid_configuration_does_not_block_an_emergency(stand: Stand) -> None:
    stand.write(["billing-api", "search"], policy=CALM)
    stand.call("run", "--once")
    leaked = stand.served()
    stand.path.write_text(stand.path.read_text() + "sise = 3\n[polcy.weekly]\nevery = 7\n")
    result = stand.call("rotate", "billing-api", "--compromised")
    assert result.exit_code == 0, result.output
    assert "skipping invalid configuration: " in result.stderr
    assert "target[1].sise" in result.stderr
    assert "left out may still use an old key" in result.stderr
    assert stand.issued()[leaked]["disabled"]
    assert "fix the errors above" in stand.call("rotate", "search").stderr
    assert stand.call("status").exit_code == 2
    assert stand.call("run", "--once").exit_code == 2


def test_the_result_is_reported_even_if_the_final_audit_event_cannot_be_written(
    stand: Stand, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: object) -> None:
        raise AuditUnavailableError("No space left on device")

    monkeypatch.setattr(Runtime, "audit_stop", full)
    result = stand.call("rotate", "billing-api", "--json")
    assert result.exit_code == 0, result.output
    assert json.loads(result.stdout)["targets"][0]["new"] == stand.served()
    assert "the end of this command is not" in result.stderr


def test_compromised_retries_until_the_disable_succeeds(stand: Stand) -> None:
    stand.call("run", "--once")
    old = stand.served()
    fault = Fault(kind=FaultKind.ERROR, api="openrouter", method="PATCH", status=503, count=4)
    stand.sandbox.faults.add(fault)
    result = stand.call("rotate", "billing-api", "--compromised", "--timeout", "90s")
    assert result.exit_code == 0, result.output
    assert stand.issued()[old]["disabled"]


def test_a_rejected_create_fails_immediately_and_the_old_key_stays_served(stand: Stand) -> None:
    stand.call("run", "--once")
    old = stand.served()
    stand.sandbox.faults.add(
        Fault(kind=FaultKind.ERROR, api="openrouter", method="POST", status=400, count=None)
    )
    result = stand.call("rotate", "billing-api")
    assert result.exit_code == 1
    assert "rejected the request to create a key" in result.stderr
    assert stand.served() == old


def test_rotate_fails_at_the_timeout_if_vault_stays_unavailable(stand: Stand) -> None:
    stand.call("run", "--once")
    old = stand.served()
    stand.sandbox.faults.add(Fault(kind=FaultKind.HTML, api="vault", status=502, count=None))
    result = stand.call("rotate", "billing-api", "--timeout", "1s")
    assert result.exit_code == 1
    stand.sandbox.faults.clear()
    assert stand.served() == old


@pytest.mark.slow
@pytest.mark.usefixtures("instant_sleep")
def test_rotate_waits_for_the_claim_of_a_crashed_process_to_expire(stand: Stand) -> None:
    """The other process is killed while it creates a key. The next run deletes that orphan."""
    stand.write(policy=BLOCKING)
    stand.call("run", "--once")
    old = stand.served()
    fault = stand.sandbox.faults.add(MINTED)
    dying = stand.start("rotate", "billing-api")
    eventually(lambda: stand.sandbox.faults.hits(fault), "the create has arrived")
    dying.kill()
    dying.communicate()
    stand.sandbox.faults.clear()
    eventually(lambda: len(stand.issued()) == 2, "the lost key was made")
    # Run in process: on a busy machine, a subprocess might start only after the claim has expired.
    result = stand.call("rotate", "billing-api", "--timeout", "10m")
    assert result.exit_code == 0, result.stderr
    assert "waiting: A change to the target is in progress." in result.stderr
    assert re.search(r"keeps trying until \d\d:\d\d:\d\d UTC", result.stderr)
    new = stand.served()
    assert f"{old[:12]} -> {new[:12]}" in result.stdout
    assert stand.call("run", "--once").exit_code == 0
    lost = set(stand.issued()) - {old, new}
    assert [stand.issued()[key]["deleted"] for key in lost] == [True]


def test_an_interrupt_finishes_the_current_step(stand: Stand) -> None:
    stand.call("run", "--once")
    old = stand.served()
    fault = stand.sandbox.faults.add(MINTED)
    process = stand.start("rotate", "billing-api")
    eventually(lambda: stand.sandbox.faults.hits(fault), "the create has arrived")
    process.send_signal(signal.SIGINT)
    stand.sandbox.faults.clear()
    out, err = process.communicate(timeout=240)
    assert "SIGINT: finishing the current step" in err
    assert process.returncode == 0
    assert stand.served() != old
    assert stand.served()[:12] in out
    assert len(stand.issued()) == 2


def test_a_second_interrupt_exits_immediately(stand: Stand) -> None:
    stand.call("run", "--once")
    fault = stand.sandbox.faults.add(MINTED)
    process = stand.start("rotate", "billing-api")
    eventually(lambda: stand.sandbox.faults.hits(fault), "the create has arrived")
    process.send_signal(signal.SIGINT)
    assert process.stderr is not None
    assert "finishing the current step" in process.stderr.readline()
    process.send_signal(signal.SIGINT)
    process.communicate(timeout=240)
    assert process.returncode == 1


def test_a_foreign_value_is_overwritten_only_when_asked_to(stand: Stand) -> None:
    stand.put("somebody else's value")
    refused = stand.call("rotate", "billing-api")
    assert refused.exit_code == 3
    assert "not a key of this account" in refused.stderr
    assert stand.value() == "somebody else's value"
    assert stand.call("rotate", "billing-api", "--overwrite-foreign").exit_code == 0
    assert stand.served() in stand.issued()


def test_before_a_whole_text_is_replaced_the_version_that_keeps_it_is_named(stand: Stand) -> None:
    text = '{"model": "a/b"}'
    stand.put(text)
    result = stand.call("rotate", "billing-api", "--overwrite-foreign")
    assert result.exit_code == 0
    stderr = " ".join(result.stderr.split())
    assert "will overwrite all the text in secret/apps/billing-api#OPENROUTER_API_KEY" in stderr
    assert "`vault kv get -version=1 -field=OPENROUTER_API_KEY secret/apps/billing-api`" in stderr
    assert stand.sandbox.vault.read("apps/billing-api", 1)["data"][FIELD] == text


def test_only_the_key_is_replaced_in_a_text_that_contains_another_accounts_key(
    stand: Stand,
) -> None:
    stand.put(f'{{"key": "sk-or-v1-{"a" * 64}"}}')
    assert stand.call("rotate", "billing-api").exit_code == 3
    result = stand.call("rotate", "billing-api", "--overwrite-foreign")
    assert result.exit_code == 0
    assert "whether it needs: a limit" in result.stderr  # the key may be a deleted one of ours
    assert stand.sandbox.account.works(
        hashlib.sha256(json.loads(stand.value())["key"].encode()).hexdigest()
    )


def test_a_manual_rotation_is_audited_with_its_operator(stand: Stand) -> None:
    stand.write()
    assert stand.run("rotate", "billing-api").returncode == 0
    lines = [json.loads(line) for line in stand.audit.read_text().splitlines()]
    command_events = [line for line in lines if line["event"] == "operator.command"]
    assert [(line["command"], line["target"]) for line in command_events] == [
        ("rotate", "billing-api")
    ]
    assert "@" in command_events[0]["by"]
    assert lines.index(command_events[0]) < min(
        lines.index(line) for line in lines if line["event"] == "key.create"
    )


@pytest.mark.slow
def test_rotate_all_next_to_a_daemon_continues_after_a_target_with_an_unreadable_ledger(
    stand: Stand,
) -> None:
    stand.write(["bad", "good", "well"], policy=CALM)
    with running(stand) as daemon:
        wait_until_reconciled(daemon, "bad", "good", "well")
        before = {name: stand.served(name) for name in ("good", "well")}
        stand.sandbox.faults.add(
            Fault(kind=FaultKind.ERROR, api="vault", path="*/rotator/targets/bad", count=None)
        )
        result = stand.call("rotate", "--all", "--json", "--timeout", "15s")
        outcomes = {target["name"]: target for target in json.loads(result.stdout)["targets"]}
    assert result.exit_code == 1, result.output
    assert outcomes["bad"]["result"] == "failed"
    assert all(stand.served(name) != key for name, key in before.items())
    assert {name: outcomes[name]["new"] for name in before} == {
        name: stand.served(name) for name in before
    }


def test_rotate_all_asks_for_confirmation_on_a_terminal(stand: Stand) -> None:
    """The shell's environment may still select the configuration of another installation."""
    stand.write(["billing", "search"])
    assert stand.call("run", "--once").exit_code == 0
    before = stand.state()
    code, _, output = on_a_terminal(stand, "n\n", "rotate", "--all")
    assert code != 0
    assert "acting on secret/rotator" in output
    assert "Replace the keys of all 2 targets? [y/N]" in output
    assert stand.state() == before
    assert on_a_terminal(stand, "y\n", "rotate", "--all")[0] == 0
    assert stand.state() != before


def test_the_daemon_logs_a_key_that_a_command_published(
    stand: Stand, caplog: pytest.LogCaptureFixture
) -> None:
    """Operators read the daemon's log to learn what happened overnight."""
    caplog.set_level("INFO")
    # A poll during the command would meet its claim, or lose the line, because it silences the log.
    stand.write(daemon='watch = "1h"')
    with running(stand) as daemon:
        wait_until_reconciled(daemon, "billing-api")
        assert stand.call("rotate", "billing-api").exit_code == 0
        daemon._secret_watch._poll_secrets()
        expected = (
            f"target billing-api: now serves key {stand.served()[:12]}, published by a command"
        )
        eventually(lambda: expected in caplog.text, "the log says so")


def test_a_dry_run_of_all_targets_makes_no_more_openrouter_calls_for_more_targets(stand) -> None:
    def count_key_calls(names):
        stand.write(names)
        stand.call("run", "--once")
        stand.sandbox.calls.reset()
        planned = stand.document("rotate", "--all", "--dry-run")["targets"]
        assert [target["change"] for target in planned] == ["Rotate"] * len(names)
        return sum(call.path.startswith("/api/v1/keys") for call in stand.sandbox.calls.last())

    assert count_key_calls(["a"]) == count_key_calls(["a", "b", "c"])
