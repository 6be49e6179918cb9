"""`check` fails if, and only if, an application's key is rejected unintentionally."""

import re
from datetime import UTC, datetime, timedelta

import pytest

from rotator.sandbox.faults import Fault, FaultKind
from rotator.sandbox.openrouter import Budget
from tests.support.scenarios.customers import GROUP, PLANS
from tests.support.stand import CALM, DUE, Stand, eventually


@pytest.fixture
def served(stand: Stand) -> Stand:
    """Two targets with a key each, and no daemon."""
    stand.write(["billing", "search"])
    assert stand.call("run", "--once").exit_code == 0
    return stand


def served_keys_report(stand: Stand, *words: str, code: int) -> str:
    """Return the "served keys" section of the output of `check`, on one line."""
    result = stand.call("check", *words)
    assert result.exit_code == code, result.output
    return " ".join(result.stdout.partition("served keys: ")[2].split())


def test_check_passes_if_every_application_has_a_working_key(served: Stand) -> None:
    assert served_keys_report(served, code=0) == "2 targets with a working key"


def test_a_target_that_fails_is_named_although_its_key_works(served: Stand) -> None:
    served.write(["billing"], policy=DUE)
    served.sandbox.faults.add(
        Fault(kind=FaultKind.ERROR, method="POST", path="*/keys", status=402, count=None)
    )
    assert eventually(lambda: served.call("run", "--once").exit_code == 1, "the key is due")
    assert "billing: OpenRouter rejected the request to create a key." in served_keys_report(
        served, code=0
    )


def test_a_deleted_served_key_takes_precedence_over_the_failure_to_replace_it(
    served: Stand,
) -> None:
    served.call("hold", "search", "--why", "lunch")
    for name in ("billing", "search"):
        served.sandbox.account.set_deleted(served.served(name))
    served.sandbox.faults.add(
        Fault(kind=FaultKind.ERROR, method="POST", path="*/keys", status=402, count=None)
    )
    targets = served.document("run", "--once", code=1)["targets"]
    assert [target["state"] for target in targets] == ["refused", "refused"]
    assert [target["findings"][-1]["reason"] for target in targets] == ["gone", "gone"]


def test_a_deleted_secret_is_reported_immediately(served: Stand) -> None:
    served.sandbox.vault.delete("apps/billing")
    assert "billing: The secret is deleted, so applications get no key" in served_keys_report(
        served, code=3
    )
    assert served.document("status", code=3)["targets"][0]["state"] == "refused"


@pytest.mark.slow
def test_a_target_without_a_key_is_in_state_refused_although_it_is_on_hold(
    served: Stand,
) -> None:
    served.call("hold", "billing", "--why", "lunch")
    served.sandbox.vault.delete("apps/billing")
    assert served.call("run", "--once").exit_code == 3
    (billing, _) = served.document("status", code=3)["targets"]
    assert (billing["state"], billing["served"]) == ("refused", None)
    assert "`rotator rotate billing`" in served_keys_report(served, code=3)


@pytest.mark.slow
def test_check_reads_a_changed_secret_and_evaluates_its_value(served: Stand) -> None:
    old = served.value("billing")
    assert served.call("rotate", "--compromised", "billing").exit_code == 0
    served.put(old, "billing")
    assert "billing: The served key is compromised" in served_keys_report(served, code=3)
    served.put(served.make_key(), "billing")
    assert served_keys_report(served, code=0) == "2 targets with a working key"


@pytest.mark.slow
def test_a_foreign_value_needs_attention_in_check_as_in_status(served: Stand) -> None:
    served.put("changeme", "billing")
    assert "billing: The field holds a value that is not a key" in served_keys_report(
        served, code=3
    )
    assert served.call("run", "--once").exit_code == served.call("status").exit_code == 3


@pytest.mark.usefixtures("fixed_date")
def test_an_exhausted_workspace_budget_is_found_by_probing_a_key(served: Stand) -> None:
    account = served.sandbox.account
    account.budgets = [Budget("workspace", str(account.default_workspace), 5.0)]
    assert served_keys_report(served, code=0) == "2 targets with a working key"
    account.spend(served.served("search"), 6.0)
    report = served_keys_report(served, code=3)
    assert "the budget of $5 (workspace) is spent" in report
    assert "working key" not in report


@pytest.mark.slow
def test_one_rejected_probe_is_a_warning_and_two_need_attention(served: Stand) -> None:
    """The account requires keys to expire. The listing does not show which keys it rejects."""
    served.sandbox.account.max_lifetime = timedelta(days=90)
    assert "OpenRouter rejects keys that the account lists as enabled" in served_keys_report(
        served, code=0
    )
    assert "the account's restrictions" in served_keys_report(served, "billing", "search", code=3)


def test_a_key_that_vault_will_delete_by_itself_is_a_warning(served: Stand) -> None:
    served.sandbox.vault.delete_version_after["apps/billing"] = timedelta(hours=1)
    served.call("rotate", "billing")
    assert "Vault will automatically delete the key of billing" in served_keys_report(
        served, code=0
    )


def test_clock_skew_is_reported(served: Stand, monkeypatch: pytest.MonkeyPatch) -> None:
    assert "clocks: this machine, Vault and OpenRouter agree" in served.call("check").stdout
    later = datetime.now(UTC) + timedelta(hours=2)
    monkeypatch.setattr("rotator.adapters.clock.SystemClock.now", lambda _: later)
    match = re.search(
        r"clocks: Vault's clock is \S+ behind this machine's, OpenRouter's clock is \S+ behind",
        served.call("check").stdout,
    )
    assert match is not None


@pytest.mark.usefixtures("fixed_date")
def test_check_and_status_warn_when_the_daily_write_quota_is_nearly_used(served: Stand) -> None:
    today = served.times().date().isoformat()
    served.sandbox.vault.write("rotator/writes", {"day": today, "count": 0})
    (quota,) = (line for line in served.call("check").stdout.splitlines() if "key changes" in line)
    assert quota.startswith("ok")
    assert "none" not in quota, "keys have changed, although too few to be counted"
    served.sandbox.vault.write("rotator/writes", {"day": today, "count": 8_000})
    assert "warn  key changes: at least 8,000 of 10,000" in served.call("check").stdout
    assert "8,000 of the 10,000 key changes" in served.call("status").stdout


@pytest.mark.slow
@pytest.mark.usefixtures("fixed_date")
def test_check_of_a_named_customer_explains_why_requests_are_rejected(stand: Stand) -> None:
    stand.write([], policy=CALM, more=GROUP + PLANS)
    assert stand.call("customer", "add", "acme", "--plan", "free").exit_code == 0
    assert "customers/acme: its key is enabled, with $5 left" in served_keys_report(
        stand, "customers/acme", code=0
    )
    (key,) = stand.issued()
    stand.sandbox.account.spend(key, 6.0)
    spent = served_keys_report(stand, "customers/acme", code=0)
    assert "customers/acme has spent $6 of $5: requests are rejected until" in spent
    assert "`rotator customer set customers/acme --limit USD --until DAY`" in spent
    assert stand.call("customer", "suspend", "acme").exit_code == 0
    off = served_keys_report(stand, "customers/acme", code=0)
    assert "customers/acme is suspended, so all its keys are disabled" in off
    assert "`rotator customer resume customers/acme` enables them" in off


def test_a_management_key_in_an_applications_secret_is_urgent(stand: Stand) -> None:
    stand.put(f"KEY={stand.sandbox.management_key}\n")
    assert stand.call("run", "--once").exit_code == 3
    for words in (("status",), ("check",)):
        shown = stand.call(*words)
        assert shown.exit_code == 3
        assert "is a management key: anyone who can read it" in " ".join(shown.output.split())
    output = " ".join(stand.call("status", "billing-api").output.split())
    assert "`rotator rotate billing-api --overwrite-foreign`. Then delete it at https://" in output
    assert stand.call("rotate", "billing-api", "--overwrite-foreign").exit_code == 0
    assert stand.value().startswith("KEY=sk-or-v1-")
    assert stand.call("status").exit_code == 0


def test_keys_that_rotator_has_not_adopted_are_not_reported_as_checked(stand):
    assert stand.call("check", "--strict").stdout.count("not checked for") == 0
    stand.put(stand.make_key())
    result = stand.call("check")
    assert (
        result.exit_code,
        "warn  served keys: not checked for billing-api" in result.stdout,
    ) == (0, True)


def test_every_command_says_that_a_leaked_key_without_a_replacement_may_still_work(
    stand, instant_sleep
):
    stand.call("run", "--once")
    fault = Fault(
        kind=FaultKind.ERROR, api="openrouter", method="POST", path="*/keys", status=503, count=None
    )
    stand.sandbox.faults.add(fault)
    failed = stand.call("rotate", "billing-api", "--compromised", "--timeout", "4s")
    first = next(line for line in failed.stderr.splitlines() if "billing-api: " in line)
    assert "may still work" in first
    assert "compromised and may still work" in " ".join(stand.call("status").stdout.split())
    check = stand.call("check", "--strict")
    assert (check.exit_code, "compromised, and is not replaced yet" in check.stdout) == (1, True)
