"""``rotator keys --older-than --since`` reports on the records that each day's run has stored."""

import csv
import io
import shutil
import tomllib
from datetime import timedelta

import pytest

from rotator import __version__
from rotator.adapters.clock import SystemClock
from rotator.sandbox.faults import Fault, FaultKind
from tests.integration.cli.json_shapes import SHOWN, assert_same_shape
from tests.support.docs.documented_commands import run
from tests.support.docs.guides import blocks
from tests.support.scenarios.unmanaged import make_key
from tests.support.stand import eventually

POLICY = 'every = "75d"\nmax_age = "80d"\ngrace = "4d"'
RULE = ("keys", "--older-than", "90d", "--since")


@pytest.fixture(autouse=True)
def _one_clock(request, fixed_date, monkeypatch):
    stand = request.getfixturevalue("embedded" if "embedded" in request.fixturenames else "stand")
    monkeypatch.setattr(SystemClock, "now", lambda _: stand.times())


def run_and_wait(stand, days):
    result = stand.call("run", "--once")
    assert result.exit_code in (0, 3), result.output
    stand.times.shift += timedelta(days=days)


def delete(stand, key):
    stand.sandbox.account.delete_key(f"Bearer {stand.sandbox.management_key}", key)


def count_writes(stand):
    secrets = dict(stand.sandbox.vault.secrets)
    return sum(len(versions) for path, versions in secrets.items() if "key-ages" in path)


@pytest.mark.slow
def test_one_command_finds_the_three_breaches_of_a_year(embedded) -> None:
    embedded.write(["stuck", "held"], policy=POLICY)
    unmanaged = make_key(embedded, "notebook")
    run_and_wait(embedded, 3)
    in_use = embedded.served("stuck")
    held = embedded.served("held")
    embedded.call("hold", "held", "--why", "freeze")
    for day in range(3, 366, 3):
        embedded.sandbox.account.spend(in_use if day < 120 else embedded.served("stuck"), 1)
        embedded.sandbox.account.spend(embedded.served("held"), 1)
        if day == 111:
            embedded.call("release", "held")
        if day == 201:
            delete(embedded, unmanaged)
        run_and_wait(embedded, 3)
    assert embedded.call("keys", "--older-than", "90d").exit_code == 0
    breaches = embedded.document(*RULE, "365d", code=3)["compliance"]["breaches"]
    owners = {breach["hash"]: breach["target"] for breach in breaches}
    assert owners == {in_use: "stuck", held: "held", unmanaged: None}
    assert max(breach["greatest_age_days"] for breach in breaches) == 198.1


@pytest.mark.full
def test_a_clean_year_with_a_run_every_third_day_passes(embedded, monkeypatch) -> None:
    monkeypatch.chdir(embedded.folder)
    embedded.times.shift -= timedelta(days=366)  # so that the year has the manual's dates
    embedded.write(policy=POLICY)
    for _ in range(0, 366, 3):
        run_and_wait(embedded, 3)
        embedded.sandbox.account.spend(embedded.served(), 1)
    assert "The records cover the whole period." in embedded.call(*RULE, "365d").stdout
    for line in "".join(blocks("compliance.md")).splitlines():
        assert "OAuth" in run(embedded, line).output


def test_deleted_keys_are_reported_in_each_format(stand) -> None:
    stand.write([])
    keys = [make_key(stand, "=1+1") for _ in range(21)]
    stand.times.shift += timedelta(days=100)
    first_day = stand.times().date()
    run_and_wait(stand, 1)
    for key in keys:
        delete(stand, key)
    text = stand.call(*RULE, "3d").stdout
    assert "at least 20 keys broke the 90d rule" in text
    assert f"unrecorded: {first_day - timedelta(days=2)} to {first_day}." in text
    assert f"begin on {first_day}." in text
    table = stand.call(*RULE, "3d", "--csv")
    rows = list(csv.DictReader(io.StringIO(table.stdout)))
    assert [(row["name"], row["greatest_age_days"]) for row in rows] == [("'=1+1", "100.1")] * 20
    assert (table.exit_code, "at least" in table.stderr, "OAuth" in table.stderr) == (3, True, True)
    assert_same_shape(stand.document(*RULE, "3d", "--daily", code=3), SHOWN["keys"])


def test_a_day_gets_one_record_and_only_from_a_complete_listing(stand) -> None:
    stand.install()
    stand.sandbox.account.add_workspace("Research", "research")
    stand.write([])
    for failure in ({"path": "*/workspaces"}, {"path": "*/keys", "count": 2}):
        stand.sandbox.faults.add(
            Fault(kind=FaultKind.ERROR, api="openrouter", status=400, **failure)
        )
        assert stand.call("run", "--once").exit_code == 0
    result = stand.call(*RULE, "1d")
    assert (result.exit_code, "The period has no records" in result.stdout) == (3, True)
    run_and_wait(stand, 0)
    run_and_wait(stand, 2)
    assert count_writes(stand) == 1
    assert stand.call(*RULE, "1d").exit_code == 0


@pytest.mark.slow
def test_an_old_key_that_is_enabled_after_the_days_record_is_recorded_too(stand) -> None:
    stand.write([])
    key = make_key(stand, "notebook")
    stand.call("keys", "disable", key)
    stand.times.shift += timedelta(days=100)
    run_and_wait(stand, 1)
    for command in ("disable", "enable", "enable", "disable"):
        stand.call("keys", command, key)
        run_and_wait(stand, 0.01)
    breaches = stand.document(*RULE, "1d", code=3)["compliance"]["breaches"]
    assert ([breach["hash"] for breach in breaches], count_writes(stand)) == ([key], 3)


def test_an_account_that_lists_no_workspace_is_recorded(stand) -> None:
    stand.write([])
    empty = '{"data": [], "total_count": 0}'
    stand.sandbox.faults.add(
        Fault(kind=FaultKind.ERROR, path="*/workspaces", status=200, body=empty, count=None)
    )
    run_and_wait(stand, 2)
    assert stand.call(*RULE, "1d").exit_code == 0


def test_a_wrong_clock_gives_no_verdict(stand, monkeypatch) -> None:
    stand.write([])
    make_key(stand, "notebook")
    run_and_wait(stand, 100)
    monkeypatch.setattr(SystemClock, "now", lambda _: stand.times() - timedelta(days=20))
    result = stand.call(*RULE, "30d")
    assert (result.exit_code, result.stdout, "clock" in result.stderr) == (3, "", True)


def test_the_records_survive_a_restore_and_a_move_until_the_uninstall(embedded) -> None:
    embedded.write([])
    run_and_wait(embedded, 2)
    backup = str(embedded.folder / "backup.db")
    store = tomllib.loads(embedded.path.read_text())["store"]["path"]
    moved = str(embedded.folder / "moved")
    assert embedded.call("store", "backup", backup).exit_code == 0
    shutil.rmtree(store)
    assert embedded.call("store", "restore", backup, "--yes").exit_code == 0
    assert embedded.call("store", "move", moved, "--yes").exit_code == 0
    embedded.path.write_text(embedded.path.read_text().replace(f'"{store}"', f'"{moved}"'))
    assert embedded.call(*RULE, "1d").exit_code == 0
    assert "compliance records" in embedded.call("uninstall", "--yes").stdout
    assert "The period has no records" in embedded.call(*RULE, "1d").stdout


def test_the_daemon_stores_the_record(stand) -> None:
    stand.start("run")
    eventually(lambda: count_writes(stand), "the record is stored")


def test_unusable_records_prove_nothing_and_do_not_fail_a_run(stand) -> None:
    run_and_wait(stand, 2)
    stand.sandbox.vault.write(f"rotator/spend/key-ages-{stand.times():%Y-%m}", {"records": 1})
    damaged = stand.call(*RULE, "1d")
    assert (damaged.exit_code, "is damaged" in damaged.stderr) == (3, True)
    stand.sandbox.faults.add(
        Fault(kind=FaultKind.ERROR, api="vault", path="*/key-ages-*", status=400, count=None)
    )
    assert stand.call("run", "--once").exit_code == 0
    unreadable = stand.call(*RULE, "1d")
    assert (unreadable.exit_code != 0, unreadable.stdout) == (True, "")


@pytest.mark.parametrize(
    "words",
    [
        "12m",
        "9999d",
        "1d --unlimited",
        "1d --idle 7d",
        "1d --key-file /dev/null",
        "2026-12-17",
        "1d --until 2026-12-17",
        "2026-03-02 --until 2026-03-01",
        "0001-01-01",
        "1d --until 2026-W10",
        "1d --until 2026-02-30",
    ],
)
def test_a_request_that_would_prove_less_than_it_seems_is_refused(stand, words) -> None:
    assert stand.call(*RULE, *words.split()).exit_code == 2
    assert stand.call("keys", "--since", "1d").exit_code == 2


def test_a_mistaken_period_says_how_to_write_a_year(stand) -> None:
    for period in ("1y", "01/02/2026"):
        assert "365d for a year" in stand.call(*RULE, period).stderr


@pytest.mark.slow
def test_a_clean_quarter_passes_with_its_evidence_despite_a_later_breach(stand) -> None:
    stand.write([])
    run_and_wait(stand, 20)
    key = make_key(stand, "=notebook")  # on 5 January, so too old from noon on 5 April
    for days in (85, 10, 30):
        run_and_wait(stand, days)
    quarter = (*RULE, "2027-01-01", "--until", "2027-03-31")

    report = stand.document(*quarter)["compliance"]
    assert (report["from"][:19], report["to"][:19]) == (
        "2027-01-01T00:00:00",
        "2027-03-31T23:59:59",
    )
    assert (report["record_count"], report["greatest_age_days"]) == (2, 85.5)
    text = stand.call(*quarter, "--daily").stdout
    for fact in ("90d", "85.5d", "2027-05-10", report["installation"], __version__, key[:12]):
        assert fact in text
    assert stand.document(*RULE, "90d", *quarter[-2:])["compliance"]["from"] == report["from"]

    for until, code in (("2027-04-04", 0), ("2027-04-05", 3)):
        table = stand.call(*quarter[:-1], until, "--daily", "--csv")
        rows = csv.DictReader(io.StringIO(table.stdout))
        assert table.exit_code == code
        assert [(row["recorded_at"][:10], row["oldest_name"]) for row in rows] == [
            ("2027-01-05", "'=notebook"),
            ("2027-03-31", "'=notebook"),
        ]
    today = stand.document(*quarter[:-1], "2027-05-10", code=3)["compliance"]
    assert today["to"] == today["checked_at"]


def test_check_shows_the_latest_record_or_why_none_can_be_made(stand) -> None:
    def check():
        results = {result["name"]: result for result in stand.document("check")["checks"]}
        assert not results["compliance records"]["warning"]
        return results["compliance records"]

    stand.write([])
    run_and_wait(stand, 40)
    assert ("2026-12-16" in check()["detail"], check()["hint"]) == (True, None)
    stand.sandbox.account.only_workspace = stand.sandbox.account.default_workspace
    run_and_wait(stand, 0)
    assert "2026-12-16" in check()["detail"]
    assert "workspace" in check()["hint"]
