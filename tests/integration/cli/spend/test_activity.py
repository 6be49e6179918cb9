"""``rotator spend --by day`` and ``--by model``: the figures equal what the sandbox charged."""

import csv
import io
import json
from datetime import timedelta

import httpx
import pytest

from rotator.adapters.clock import SystemClock
from rotator.adapters.openrouter.activity import MAX_ACTIVITY_BYTES
from rotator.core.ledger.model import MAX_DELETED_KEYS
from rotator.sandbox.faults import Fault, FaultKind
from rotator.sandbox.openrouter.records import key_hash
from tests.integration.cli.terminal import on_a_terminal
from tests.support.docs.markdown import blocks
from tests.support.scenarios.customers import GROUP
from tests.support.stand import QUICK

pytestmark = pytest.mark.usefixtures("fixed_date")

SLOW = 'every = "90d"\ngrace = "20d"'
COUNTS = ("requests", "prompt_tokens", "completion_tokens")
ROW = {"date": "2026-12-15", "model": "a/b", "usage": 1, "byok_usage_inference": 0}


@pytest.fixture(autouse=True)
def _one_clock(stand, fixed_date, monkeypatch):
    monkeypatch.setattr(SystemClock, "now", lambda _: stand.times())


def spend_for_days(stand, key, count, usd=1.37):
    """Charge a key on consecutive days, and return the amount by day. The last day then is over."""
    charged = {}
    for number in range(count):
        stand.sandbox.account.spend(key, usd, model="a/large")
        stand.sandbox.account.spend(key, number, byok=0.5, model="a/large")
        stand.sandbox.account.spend(key, 0.01, model="b/small")
        charged[f"{stand.times():%F}"] = round(usd + number + 0.01, 2)
        stand.times.shift += timedelta(days=1)
    return charged


def report_days(stand, *names):
    """Return the amounts of the days that are not zero, and the incomplete days."""
    report = stand.document("spend", *names, "--by", "day")
    assert len(report["activity"]) == 30
    amounts = {row["day"]: row["spent"] for row in report["activity"] if row["spent"] != 0}
    return amounts, report["incomplete_days"]


def retire(stand, key):
    for _ in range(8):
        stand.times.shift += timedelta(minutes=20)
        stand.call("run", "--once")
        if stand.issued()[key]["deleted"]:
            return
    pytest.fail("the old key was not deleted")


def respond_with(stand, body, status=200):
    fault = Fault(kind=FaultKind.ERROR, path="*/activity", status=status, body=body, count=None)
    stand.sandbox.faults.add(fault)


def test_the_account_has_the_last_30_completed_days_with_byok_apart(stand):
    key = key_hash(stand.make_key())
    charged = dict(list(spend_for_days(stand, key, 33).items())[-30:])
    stand.sandbox.account.spend(key, 99)
    assert report_days(stand) == (charged, [])
    large = round(sum(charged.values()) - 0.3, 2)
    assert stand.document("spend", "--by", "model")["activity"] == [
        {"model": "a/large", "spent": large, "byok": 15, "at_least": False}
        | dict.fromkeys(COUNTS, 60),
        {"model": "b/small", "spent": 0.3, "byok": 0, "at_least": False}
        | dict.fromkeys(COUNTS, 30),
    ]


@pytest.mark.slow
@pytest.mark.parametrize("deletion", ["by rotator", "in the console", "with an empty response"])
def test_a_target_joins_its_keys_and_a_deleted_key_affects_only_its_own_days(stand, deletion):
    stand.sandbox.account.deviations.deleted_key_activity_empty = "empty" in deletion
    stand.write(["billing-api", "other"], policy=SLOW)
    stand.call("run", "--once")
    old = stand.served()
    stand.sandbox.account.spend(stand.served("other"), 99)
    before = spend_for_days(stand, old, 3)
    stand.call("rotate", "billing-api")
    overlap = spend_for_days(stand, stand.served(), 1)
    assert report_days(stand, "billing-api") == (before | overlap, [])

    if deletion == "in the console":
        stand.sandbox.account.set_deleted(old)
    stand.write(["billing-api", "other"], policy=QUICK)
    retire(stand, old)
    last_day = f"{stand.times():%F}"
    later = spend_for_days(stand, stand.served(), 4)
    stand.call("rotate", "billing-api")  # A later write of the ledger must not extend the gap.
    amounts, incomplete = report_days(stand, "billing-api")
    assert amounts == dict.fromkeys(before) | overlap | later
    assert incomplete == [*before, *overlap, last_day]
    text = " ".join(stand.call("spend", "billing-api", "--by", "day").stdout.split())
    assert f"2026-12-18 {'unknown ' * 5}2026-12-19 at least $1.38" in text
    assert "5 days are incomplete" in text
    assert "2026-12-18,,,,true" in stand.call("spend", "billing-api", "--by", "day", "--csv").stdout


@pytest.mark.slow
def test_the_days_of_keys_that_the_ledger_has_forgotten_are_not_zero(stand):
    stand.write(policy=QUICK)
    stand.call("run", "--once")
    charged = {}
    for _ in range(MAX_DELETED_KEYS + 1):
        old = stand.served()
        charged |= spend_for_days(stand, old, 2)
        stand.call("rotate", "billing-api")
        retire(stand, old)
    amounts, _ = report_days(stand, "billing-api")
    assert dict.fromkeys(charged).items() <= amounts.items()


@pytest.mark.slow
def test_the_days_of_a_key_that_only_a_lost_ledger_knew_are_not_zero(stand):
    stand.write(policy=QUICK)
    stand.call("run", "--once")
    old = stand.served()
    before = spend_for_days(stand, old, 2)
    stand.call("rotate", "billing-api")
    retire(stand, old)
    stand.times.shift += timedelta(days=1)
    httpx.delete(
        f"{stand.sandbox.vault_url}/v1/secret/metadata/rotator/targets/billing-api",
        headers={"X-Vault-Token": stand.sandbox.vault_token},
    ).raise_for_status()
    stand.call("run", "--once")
    *_, last_day = spend_for_days(stand, stand.served(), 3)
    _, incomplete = report_days(stand, "billing-api")
    assert set(before) <= set(incomplete)
    assert last_day not in incomplete


def test_a_rename_keeps_the_history(stand):
    stand.write(policy=SLOW)
    stand.call("run", "--once")
    charged = spend_for_days(stand, stand.served(), 2)
    stand.call("rotate", "billing-api")
    stand.path.write_text(stand.path.read_text().replace('name = "billing-api"', 'name = "new"'))
    stand.call("run", "--once")
    assert report_days(stand, "new") == (charged, [])


def test_the_commands_in_the_manual_run(stand):
    stand.call("run", "--once")
    spend_for_days(stand, stand.served(), 1)
    (block,) = (block for block in blocks("sh", "spending") if "--by model" in block)
    for line in block.splitlines():
        assert "spent $1.38" in stand.call(*line.partition("#")[0].split()[1:]).stdout


def test_a_customer_is_found_by_its_id(stand):
    stand.write([], more=GROUP)
    stand.call("customer", "add", "acme")
    stand.call("run", "--once")
    (key,) = (hash_ for hash_, key in stand.issued().items() if "acme" in key["name"])
    charged = spend_for_days(stand, key, 2)
    assert report_days(stand, "acme") == (charged, [])


def test_yesterday_is_incomplete_just_after_midnight(stand):
    stand.times.shift += timedelta(hours=12, minutes=5)
    assert report_days(stand) == ({"2026-12-16": None}, ["2026-12-16"])


def test_an_account_without_activity_says_so(stand):
    result = stand.call("spend", "--by", "model")
    assert result.exit_code == 0
    assert "OpenRouter reports no activity for the account" in result.stdout


def test_an_unusable_response_fails_with_its_cause_and_a_next_step(stand):
    changes = [
        {"usage": None},
        {"usage": "1"},
        {"usage": float("nan")},
        {"date": "x"},
        {"model": 1},
    ]
    malformed = ["{}", '{"data": [1]}', *(json.dumps({"data": [ROW, ROW | c]}) for c in changes)]
    for status, body, cause in (
        *((200, body, "not in the documented format") for body in malformed),
        (200, " " * (MAX_ACTIVITY_BYTES + 1), "size limit of 8 MiB"),
        (403, None, "create a management key with this permission"),
        (500, None, "HTTP 500"),
    ):
        stand.sandbox.faults.clear()
        respond_with(stand, body, status)
        result = stand.call("spend", "--by", "day")
        assert (result.exit_code, result.stdout) == (1, "")
        assert cause in result.stderr
        assert "https://openrouter.ai/" in result.stderr


def test_the_name_of_a_model_stays_text(stand):
    respond_with(stand, json.dumps({"data": [ROW | {"model": "=1+1\x1b[2J\n", "usage": 1e-5}]}))
    assert "\x1b" not in stand.call("spend", "--by", "model").stdout
    _, row = csv.reader(io.StringIO(stand.call("spend", "--by", "model", "--csv").stdout))
    assert row[:2] == ["'=1+1 [2J", "0.00001"]


def test_only_a_terminal_gets_bars(stand):
    respond_with(stand, json.dumps({"data": [ROW, ROW | {"model": "c/d", "usage": 4}]}))
    lines = on_a_terminal(stand, "spend", "--by", "model")
    assert [line.count("█") for line in lines[1:3]] == [32, 8]
    assert "█" not in stand.call("spend", "--by", "model").stdout


def test_a_request_that_the_activity_cannot_answer_is_a_usage_error(stand):
    stand.write(more=GROUP)
    for arguments, message in (
        ("--month 2026-11", "last 30 completed days"),
        ("--over 0", "last 30 completed days"),
        ("billing-api other", "one target, customer or key"),
        ("customers", "name one customer"),
        ("biling-api", 'did you mean "billing-api"'),
        ("billing-api", "has recorded no key"),
    ):
        result = stand.call("spend", "--by", "day", *arguments.split())
        assert result.exit_code == 2
        assert message in result.stderr


@pytest.mark.table
@pytest.mark.parametrize(
    "name", ["notebook", "Ann's key #2 (50%?)", "team/ann", "CI / nightly.", "../x", "日本"]
)
def test_an_unmanaged_key_is_found_by_its_name_or_hash(stand, name):
    key = key_hash(stand.make_key(name))
    stand.sandbox.account.spend(key_hash(stand.make_key("other")), 99)
    charged = spend_for_days(stand, key, 2)
    assert report_days(stand, name) == report_days(stand, key[:12]) == (charged, [])


def test_a_report_says_where_to_find_the_spending_of_today(stand):
    spend_for_days(stand, key_hash(stand.make_key("notebook")), 1)
    assert "`rotator spend`" in stand.call("spend", "notebook", "--by", "model").stdout


def test_the_name_of_a_target_wins_and_a_shared_name_needs_a_hash(stand):
    keys = [key_hash(stand.make_key(name)) for name in ("billing-api", "twin", "twin")]
    spend_for_days(stand, keys[0], 1)
    assert stand.call("spend", "billing-api", "--by", "day").exit_code == 2
    stand.call("run", "--once")
    assert report_days(stand, "billing-api") == ({}, [])
    result = stand.call("spend", "twin", "--by", "day")
    assert result.exit_code == 2
    assert [key[:12] in result.stderr for key in keys] == [False, True, True]


def test_counts_are_the_last_columns_and_a_missing_one_is_unknown(stand):
    row = ROW | {"requests": 2, "prompt_tokens": 700}
    respond_with(stand, json.dumps({"data": [row, row | {"completion_tokens": 5}]}))
    header, cells = csv.reader(io.StringIO(stand.call("spend", "--by", "model", "--csv").stdout))
    assert (header[4:], cells[5:]) == (["at_least", *COUNTS], ["4", "1400", ""])


def test_the_activity_of_one_workspace_is_not_called_the_account(stand):
    account = stand.sandbox.account
    body = {"name": "lab", "workspace_id": account.add_workspace("Lab", "lab")}
    account.spend(
        account.create_key(f"Bearer {stand.sandbox.management_key}", body)["data"]["hash"], 99
    )
    spend_for_days(stand, key_hash(stand.make_key()), 1)
    assert "the account spent $100.38" in stand.call("spend", "--by", "model").stdout
    account.only_workspace = account.default_workspace
    result = stand.call("spend", "--by", "model")
    assert "spent $1.38" in result.stdout
    assert "account" not in result.stdout
    assert "workspace" in result.stderr
