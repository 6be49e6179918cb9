"""`rotator customer import`: its preview, its errors and its changes."""

import shlex
from datetime import UTC, datetime, timedelta

import pytest
from click.testing import Result

from rotator.core.customers.settings import SETTING_PARSERS
from tests.support.command_line import run_cli
from tests.support.scenarios.customers import GROUP, PLANS, key_of, patch
from tests.support.stand import CALM, Stand


@pytest.fixture(autouse=True)
def _group(stand: Stand) -> None:
    stand.write([], policy=CALM, more=f"{GROUP}max_limit = 2000.0\n")


def save(stand: Stand, text: str) -> str:
    file = stand.folder / "customers.csv"
    file.write_text(text, encoding="utf-8")
    return str(file)


def test_a_setting_that_the_group_forbids_is_rejected_with_its_line_number(stand: Stand) -> None:
    patch(stand, delta={"limit": "much"})
    for text, expected in (
        ("member,limit\nacme,20\nbeta,2001\n", "3: limit 2001.0: limit must not be more"),
        ("member,policy\ngamma,gold\n", "2: policy gold: policy must be the name"),
        ("member,policy\ndelta,standard\n", "2: policy standard: limit must be a number"),
    ):
        result = stand.call("customer", "import", save(stand, text))
        assert result.exit_code == 2
        assert f"customers.csv:{expected}" in result.output
        assert ("(in secret/customers)" in result.output) is ("delta" in text)
    assert stand.sandbox.vault.read("customers")["data"] == {"delta": {"limit": "much"}}


@pytest.mark.parametrize("cell", ["+10", "+ 10", "+$10", "+10,00"])
def test_a_relative_limit_is_rejected_with_the_absolute_amount_to_use(
    stand: Stand, cell: str
) -> None:
    patch(stand, acme={"limit": 20})
    result = stand.call("customer", "import", save(stand, f"member;limit\nacme;{cell}\n"))
    assert result.exit_code == 2
    assert "csv:2: limit +" in result.output
    assert "the limit is $20/month now: write 30 for 10 more" in result.output


def test_a_stripe_export_reports_all_required_changes_in_one_run(stand: Stand) -> None:
    stand.write([], policy=CALM, more=GROUP + PLANS)
    titles = "id,Email,Name,Created (UTC),Delinquent,Plan,Status,Total Spend,Payment Count\n"
    states = (*["active"] * 60, *["past_due"] * 15, *["canceled"] * 5)
    text = titles + "".join(
        f"cus_{index},c{index}@example.com,Jane Doe,2026-03-02 10:11,false,price_{index % 2},{state},240.00,12\n"
        for index, state in enumerate(states)
    )
    refused = stand.call("customer", "import", save(stand, text), "--dry-run")
    assert refused.exit_code == 2
    lines = [line.partition("customers.csv:")[2] for line in refused.output.splitlines()]
    assert [line for line in lines if line] == [
        (
            '1: column "Status": did you mean state? Without it, new customers are all active. Add '
            "`--map-column Status=state` to read the column, or `--ignore-column Status`"
        ),
        (
            "1: no column is called member: the first row must name the columns, which are member and "
            "any of state, plan, limit, limit_reset, policy. `--map-column TITLE=member` reads the ids "
            "from another column"
        ),
        "2: plan price_0: plan must be one of free, pro (and in 39 more rows)",
        "3: plan price_1: plan must be one of free, pro (and in 39 more rows)",
        '62: "past_due" in column state: state must be "active", "suspended" or "ended" (and in 14 more rows)',
        '77: "canceled" in column state: state must be "active", "suspended" or "ended" (and in 4 more rows)',
    ]
    for wrong, right in (
        ("id,", "member,"), ("Status", "state"), ("price_0", "free"), ("price_1", "pro"),
        ("past_due", "active"), ("canceled", "ended"),
    ):  # fmt: skip
        text = text.replace(wrong, right)
    shown = stand.call("customer", "import", save(stand, text), "--dry-run").output
    assert shown.count("state active") == 75
    assert "cus_75: new, state ended" in shown


def test_only_the_first_20_errors_are_shown(stand: Stand) -> None:
    text = "member,limit\n" + "".join(f"c{index},much{index}\n" for index in range(25))
    shown = stand.call("customer", "import", save(stand, text), "--dry-run").output
    assert shown.count("customers.csv:") == 20
    assert "and 5 more errors" in shown


@pytest.mark.slow
@pytest.mark.usefixtures("fixed_date")
def test_the_preview_names_customers_who_would_be_stopped_or_are_missing_from_the_file(
    stand: Stand,
) -> None:
    patch(stand, **{f"c{index}": {} for index in range(12)})
    assert stand.call("run", "--once").exit_code == 0
    stand.sandbox.account.spend((key_of(stand, "c1") or {})["hash"], 15.0)
    stand.call("customer", "end", "c11")
    file = save(
        stand,
        "member,limit,state,Company\nc0,,ended,x\nc1,$10,,x\nc2,10,,x\nc3,20,,x\nnew,1500,,x\n",
    )
    before = stand.state()
    stand.call("customer", "import", file, "--dry-run")
    assert stand.state() == before
    for words in (["--dry-run"], []):
        result = stand.call("customer", "import", file, *words)
        assert result.exit_code == 0, result.output
        changed, summary = result.stdout.splitlines()[:4], result.stdout.splitlines()[4:8]
        assert changed[1].startswith(
            "c1: limit $20/month -> $10/month; has spent $15 of $10: requests are rejected until "
        )
        assert [changed[0], *changed[2:]] == [
            "c0: state active -> ended",
            "c2: limit $20/month -> $10/month",
            "new: new, state active, limit $1,500/month",
        ]
        assert summary[:2] == ["1 new, 3 changed, 1 unchanged", "2 customers cut off: c0, c1"]
        assert summary[2].startswith("7 customers not in the file: c4, c5, c6, c7, c8 and 2 more.")
        assert summary[2].endswith("`rotator customer end c4` ends one")
        assert summary[3] == "ignored columns: Company"
    assert stand.call("run", "--once").exit_code == 0
    assert [(key_of(stand, name) or {})["disabled"] for name in ("c0", "c4")] == [True, False]
    assert (key_of(stand, "c1") or {})["limit"] == 10


@pytest.mark.slow
@pytest.mark.usefixtures("fixed_date")
def test_the_preview_names_customers_whose_stop_will_await_release(stand: Stand) -> None:
    patch(stand, **{f"c{index}": {} for index in range(8)})
    assert stand.call("run", "--once").exit_code == 0
    patch(stand, c0={"state": "ended"})
    file = save(stand, "member,state\n" + "".join(f"c{index},ended\n" for index in range(1, 4)))
    for words, code in ((["--dry-run"], 0), ([], 3)):
        result = stand.call("customer", "import", file, *words)
        assert result.exit_code == code
        assert "cut off:" not in result.output
        assert "c1, c2, c3 would be cut off, but that exceeds `max_ended`" in result.output
        assert result.output.count("`rotator release customers`") == 1


def test_an_import_shows_the_first_changes_and_the_preview_all(stand: Stand) -> None:
    file = save(stand, "member\n" + "".join(f"c{index}\n" for index in range(25)))
    assert stand.call("customer", "import", file, "--dry-run").stdout.count(": new, ") == 25
    shown = stand.call("customer", "import", file).stdout
    assert shown.count(": new, ") == 20
    assert "and 5 more" in shown


def test_unchanged_rows_are_not_audited_again(stand: Stand) -> None:
    for row, event_count in (("beta,20", 2), ("beta,20", 0), ("beta,10", 1)):
        before = len(stand.events())
        result = stand.call("customer", "import", save(stand, f"member,limit\nacme,5\n{row}\n"))
        assert result.exit_code == 0
        events = [event for event in stand.events()[before:] if "limit=" in str(event)]
        assert len(events) == event_count
        assert ("`rotator run`" in result.stdout) is (event_count > 0)


def stored(stand: Stand) -> dict[str, object]:
    return dict(stand.sandbox.vault.read("customers")["data"])


def test_a_reformatted_id_stops_the_import_until_a_flag_says_who_is_meant(stand: Stand) -> None:
    patch(stand, acme={}, **{"007": {}})
    listed = save(stand, "member,limit\nAcme,1\nbeta,2\n7,4\n")
    for words in ([], ["--dry-run"]):
        refused = stand.call("customer", "import", listed, *words)
        assert refused.exit_code == 2
        assert 'csv:2: "Acme" would be a new customer, but differs from acme' in refused.output
        assert 'csv:4: "7" would be a new customer, but differs from 007' in refused.output
        assert "`--match-ids`" in refused.output
        assert "`--new-member 7`" in refused.output
    assert stored(stand) == {"acme": {}, "007": {}}
    result = stand.call("customer", "import", listed, "--match-ids", "--new-member", "Acme")
    assert result.exit_code == 0, result.output
    limits = {"Acme": {"limit": 1}, "beta": {"limit": 2}, "007": {"limit": 4}}
    assert stored(stand) == {"acme": {}, **limits}


@pytest.mark.usefixtures("fixed_date")
def test_the_flags_that_an_error_suggests_import_the_file_as_intended(stand: Stand) -> None:
    patch(stand, old={})
    sheet = "Course,member,Max Budget,target_disabled,expires\n"
    sheet += "math,1001,3,false,2031-01-01\nmath,1002,5,TRUE,\n,Total,8,,\n"
    refused = stand.call("customer", "import", save(stand, sheet))
    assert refused.exit_code == 2
    assert stored(stand) == {"old": {}}
    flags = [
        "--map-column 'Max Budget=limit'",
        "--map-column target_disabled=suspended",
        "--ignore-column expires",
        "--ignore-row Total",
    ]
    assert [flag for flag in flags if f"`{flag}`" not in refused.output] == []
    result = stand.call("customer", "import", save(stand, sheet), *shlex.split(" ".join(flags)))
    assert result.exit_code == 0, result.output
    assert "ignored columns: Course, expires\nignored lines: 4\n" in result.stdout
    assert stored(stand) == {
        "old": {},
        "1001": {"limit": 3, "state": "active"},
        "1002": {"limit": 5, "state": "suspended"},
    }


@pytest.mark.table
@pytest.mark.parametrize(
    ("flags", "expected_message"),
    [
        ("--map-column budget", "must be TITLE=NAME"),
        ("--map-column budget=cost", "must be TITLE=NAME"),
        ("--map-column budget=limit --map-column Budget=plan", "is mapped twice"),
        ("--map-column budget=limit --ignore-column Budget", "is both mapped and ignored"),
        ("--map-column bugdet=limit", 'no column is called "bugdet"'),
    ],
)
def test_a_mapping_that_cannot_apply_is_rejected(
    stand: Stand, flags: str, expected_message: str
) -> None:
    result = stand.call("customer", "import", save(stand, "member,budget\na,5\n"), *flags.split())
    assert result.exit_code == 2
    assert expected_message in result.output


def test_a_title_in_a_local_encoding_is_found_after_following_the_advice(stand: Stand) -> None:
    text = "Логин\nann\n"
    file = stand.folder / "customers.csv"
    file.write_text(text, encoding="cp1251")
    command = ("customer", "import", str(file), "--dry-run", "--map-column")
    assert "UTF-8" in stand.call(*command, "Логин=member").output
    assert "UTF-8" not in stand.call(*command, "login=member").output
    save(stand, text)
    assert stand.call(*command, "Логин=member").exit_code == 0


def test_standard_input_is_imported_within_the_same_limits(stand: Stand) -> None:
    def pipe(text: str) -> Result:
        words = ["--config", str(stand.path), "customer", "import", "-"]
        return run_cli(*words, stdin=text, env=stand.environment)

    assert pipe("member,limit\nacme,5\n").exit_code == 0
    refused = pipe("member\n" + "c\n" * 1_000_000)
    assert refused.exit_code == 2
    assert "standard input: the file has more than 100,000 lines" in refused.output
    assert stored(stand) == {"acme": {"limit": 5}}


def test_a_change_of_each_setting_is_shown(stand: Stand) -> None:
    patch(stand, acme={})
    cells = {"limit": "5", "limit_reset": "daily", "policy": "standard", "plan": "pro"}
    assert cells.keys() == SETTING_PARSERS.keys()
    for name, cell in cells.items():
        if name == "plan":
            stand.write([], policy=CALM, more=GROUP + PLANS)
        file = save(stand, f"member,{name}\nacme,{cell}\n")
        assert "0 new, 1 changed" in stand.call("customer", "import", file, "--dry-run").stdout


def test_a_file_that_is_much_too_large_is_not_read(stand: Stand) -> None:
    file = stand.folder / "wrong.log"
    with file.open("wb") as log:
        log.truncate(2**40)
    result = stand.call("customer", "import", str(file))
    assert result.exit_code == 2
    assert "wrong.log: the file is larger than 64 MiB" in result.output


def test_a_new_id_in_a_suspended_row_suggests_a_similar_customer(stand: Stand) -> None:
    patch(stand, mueller={}, schmidt={}, acme1={})
    listed = save(stand, "member,state\nmueler,suspended\nschmidt,suspended\nacme2,active\n")
    shown = stand.call("customer", "import", listed, "--dry-run").stdout
    assert "mueler: new, state suspended, limit $20/month; did you mean mueller?\n" in shown
    assert "acme2: new, state active, limit $20/month\n" in shown
    assert "customer end mueller" not in shown


@pytest.mark.slow
@pytest.mark.parametrize("plans", [False, True])
def test_importing_an_export_changes_nothing_and_can_revert_a_later_import(
    stand: Stand, *, plans: bool
) -> None:
    later = f"{datetime.now(UTC) + timedelta(days=40):%Y-%m-%d}"
    ends = {"state": f"active until {later} then ended"}
    if plans:
        stand.write([], policy=CALM, more=f"{GROUP}{PLANS}[group.plan.credit]\nprepaid = true\n")
        down = {"plan": f"pro until {later} then free"}
        patch(stand, a=down, b=ends, c={"plan": "credit", "limit": 40}, d={"plan": "pro"})
    else:
        patch(stand, a={"limit": 7.5, "limit_reset": "daily"}, b=ends, c={}, d={"limit": 50})
    assert stand.call("customer", "set", "d", "--limit", "100", "--until", later).exit_code == 0
    before = stand.document("customer", "list")["members"]
    saved = stand.call("customer", "list", "--csv").stdout
    assert "0 changed, 4 unchanged" in stand.call("customer", "import", save(stand, saved)).stdout
    wrong = "plan\na,free\nb,\nc,free\n" if plans else "limit\na,30\nb,30\nc,30\n"
    assert stand.call("customer", "import", save(stand, f"member,{wrong}")).exit_code == 0
    assert stand.document("customer", "list")["members"] != before
    restore = ("--ignore-column", "rotator_revision")
    assert stand.call("customer", "import", save(stand, saved), *restore).exit_code == 0
    assert stand.document("customer", "list")["members"] == before


@pytest.mark.slow
def test_importing_an_export_keeps_pending_stops_and_scheduled_credit(stand: Stand) -> None:
    later = f"{datetime.now(UTC) + timedelta(days=40):%Y-%m-%d}"
    stand.write([], policy=CALM, more=f"{GROUP}{PLANS}[group.plan.credit]\nprepaid = true\n")
    debtors = [f"c{index}" for index in range(5)]
    patch(stand, a={"plan": f"pro until {later} then credit", "limit": 40})
    patch(stand, **{name: {"plan": "pro"} for name in debtors})
    stand.call("run", "--once")
    patch(stand, **{name: {"plan": "pro", "state": "suspended"} for name in debtors})
    before = stand.sandbox.vault.read("customers")["data"]
    saved = stand.call("customer", "list", "--csv")
    assert "importing them would change these customers: a, c0, c1 and 3 more" in saved.stderr
    stand.call("customer", "import", save(stand, saved.stdout))
    assert stand.sandbox.vault.read("customers")["data"] == before


def test_the_history_does_not_call_an_unchanged_customer_changed(stand: Stand) -> None:
    patch(stand, acme={})
    assert stand.call("run", "--once").exit_code == 0
    imported = stand.call("customer", "import", save(stand, "member,state\nacme,active\n"))
    assert "0 changed, 1 unchanged" in imported.stdout
    history = " ".join(stand.call("history", "customers/acme").stdout.split())
    assert "changed" not in history
    assert "saved its settings: state=active" in history
