"""`rotator customer` with plans, temporary limit increases, schedules and shared customer lists."""

import re

import pytest

from tests.support.scenarios.customers import GROUP, PLANS, key_of, patch
from tests.support.scenarios.existing_keys import run
from tests.support.stand import CALM, Stand

BACKGROUND = """
[[group]]
name = "background"
members = "secret/customers"
secret = "secret/background-keys/{member}"
policy = "standard"
key = { limit = 3.0 }
"""


def limits(stand: Stand) -> dict[str, float]:
    return {key["name"].split("/")[-2]: key["limit"] for key in stand.issued().values()}


def test_a_customers_plan_can_be_set_and_changed(stand: Stand) -> None:
    stand.write([], policy=CALM, more=GROUP + PLANS)
    for words, limit in (
        (["add", "acme", "--plan", "free"], 5),
        (["set", "acme", "--plan", "pro"], 50),
    ):
        result = stand.call("customer", *words)
        assert result.exit_code == 0, result.output
        assert limits(stand) == {"acme": limit}
    (acme,) = stand.document("customer", "list")["members"]
    assert (acme["plan"], acme["limit"], acme["raised_until"]) == ("pro", 50, None)
    assert "PLAN" in stand.call("customer", "list").stdout


def test_list_names_customers_whose_key_does_not_have_the_plans_new_limit_yet(stand: Stand) -> None:
    stand.write([], policy=CALM, more=GROUP + PLANS)
    stand.call("customer", "add", "acme", "--plan", "pro")
    assert "Limit not applied yet" not in stand.call("customer", "list").stdout
    stand.write([], policy=CALM, more=GROUP + PLANS.replace("limit = 50.0", "limit = 60.0"))
    output = " ".join(stand.call("customer", "list").stdout.split())
    assert "Limit not applied yet: acme. `rotator run` applies it" in output
    assert stand.call("run", "--once").exit_code == 0
    assert limits(stand) == {"acme": 60}
    assert "Limit not applied yet" not in stand.call("customer", "list").stdout


def test_changing_a_suspended_customers_plan_reports_both_state_and_plan(stand: Stand) -> None:
    stand.write([], policy=CALM, more=GROUP + PLANS)
    stand.call("customer", "add", "acme")
    assert "customers/acme is suspended: all" in stand.call("customer", "suspend", "acme").stdout
    result = stand.call("customer", "set", "acme", "--plan", "pro")
    assert (
        "customers/acme is suspended: all its keys are disabled; once it is active: plan default -> pro, limit $20/month -> $50/month"
        in result.stdout
    )


def test_scheduling_the_end_of_a_suspended_customer_confirms_the_schedule(stand: Stand) -> None:
    stand.write([], policy=CALM, more=GROUP)
    patch(stand, acme={"state": "suspended"})
    result = stand.call("customer", "end", "acme", "--from", "2099-03-01")
    assert "are disabled; state suspended until 2099-03-01 then ended" in result.stdout


@pytest.mark.slow
@pytest.mark.usefixtures("fixed_date")
def test_a_temporary_limit_increase_reports_the_limit_that_follows_it(stand: Stand) -> None:
    stand.write([], policy=CALM, more=GROUP + PLANS)
    stand.call("customer", "add", "acme", "--plan", "pro")
    result = stand.call("customer", "set", "acme", "--limit", "100", "--until", "friday")
    assert result.exit_code == 0, result.output
    output = " ".join(result.stdout.split())
    assert "limit $50/month -> $100/month; the increase to $100/month lasts until Friday" in output
    assert "from then on $50/month, so requests will be rejected if more than that is" in output
    assert limits(stand) == {"acme": 100}
    shown = " ".join(stand.call("status", "customers/acme").stdout.split())
    assert "plan pro increase $100 until Friday, 20" in shown
    (acme,) = stand.document("customer", "list")["members"]
    assert acme["raised_until"] is not None
    assert stand.sandbox.vault.read("customers")["data"]["acme"] == {
        "state": "active",
        "plan": "pro",
    }
    assert stand.call("customer", "set", "acme", "--limit", "default").exit_code == 0
    assert limits(stand) == {"acme": 50}


@pytest.fixture
def increased(stand: Stand) -> None:
    """acme has no plan, and an increase from the group's $20 to $100."""
    stand.write([], policy=CALM, more=GROUP + PLANS)
    patch(stand, acme={})
    run(stand, "customer", "set", "acme", "--limit", "100", "--until", "2099-06-01")


@pytest.mark.usefixtures("increased")
@pytest.mark.parametrize(
    ("words", "expected", "limit"),
    [
        ("free", "limit $100/month -> $5/month; the temporary increase has ended;", 5),
        ("pro", "limit still $100/month; the increase to $100/month lasts until", 100),
        ("free --from 2099-02-01", "02-01, 00:00 UTC, when a scheduled change ends it", 100),
    ],
)
def test_a_change_of_plan_says_what_becomes_of_an_increase(stand, words, expected, limit):
    assert expected in run(stand, "customer", "set", "acme", "--plan", *words.split())
    assert limits(stand) == {"acme": limit}


@pytest.mark.usefixtures("increased")
def test_the_list_shows_that_a_scheduled_downgrade_ends_an_increase_early(stand):
    run(stand, "customer", "set", "acme", "--plan", "free", "--from", "2099-02-01")
    assert "$100/month until 2099-02-01" in run(stand, "customer", "list")
    (acme,) = stand.document("customer", "list")["members"]
    assert acme["raised_until"].startswith("2099-02-01")


@pytest.mark.usefixtures("increased")
@pytest.mark.parametrize(
    ("plan", "expected"),
    [
        ("free", "-> $5/month, plan default -> free, increase until 2099-06-01 -> nothing\n"),
        ("default until 2099-02-01 then free", "increase until 2099-06-01 -> until 2099-02-01\n"),
        ("pro", "acme: plan default -> pro\n"),
    ],
)
def test_an_import_previews_the_end_of_an_increase(stand, plan, expected):
    listed = stand.folder / "customers.csv"
    listed.write_text(f"member,plan\nacme,{plan}\n")
    assert expected in stand.call("customer", "import", str(listed), "--dry-run").stdout


@pytest.mark.table
@pytest.mark.parametrize(
    ("words", "expected_message"),
    [
        (["--limit", "70"], "assign a plan, or raise the limit with --until DAY"),
        (["--plan", "gold"], "plan must be one of free, pro"),
        (["--limit", "40", "--until", "friday"], "already has a limit of $50"),
        (["--limit", "70/day", "--until", "friday"], "or a --limit without a period"),
        (["--limit", "-5", "--until", "friday"], "the limit is $50/month now: write 45"),
        (["--limit", "nan", "--until", "friday"], "must be a number of US dollars"),
        (["--limit", "70", "--until", "2020-01-01"], "must be a day in the future"),
    ],
)
def test_an_invalid_plan_or_limit_change_changes_nothing(
    stand: Stand, words: list[str], expected_message: str
) -> None:
    stand.write([], policy=CALM, more=GROUP + PLANS)
    patch(stand, acme={"plan": "pro"})
    result = stand.call("customer", "set", "acme", *words)
    assert result.exit_code == 2
    assert expected_message in " ".join(result.output.split())
    assert stand.sandbox.vault.read("customers")["data"] == {"acme": {"plan": "pro"}}


@pytest.mark.slow
@pytest.mark.usefixtures("fixed_date")
def test_a_downgrade_that_stops_more_than_max_ended_customers_requires_confirmation(
    stand: Stand,
) -> None:
    stand.write([], policy=CALM, more=GROUP + PLANS)
    names = [f"c{index}" for index in range(6)]
    patch(stand, **{customer: {"plan": "pro"} for customer in names})
    assert stand.call("run", "--once").exit_code == 0
    for name in names:
        key = key_of(stand, name)
        assert key is not None
        stand.sandbox.account.spend(key["hash"], 9.0)
    refused = stand.call("customer", "set", *names[:4], "--plan", "free")
    assert refused.exit_code == 2
    assert "This cuts off 4 of 6 customers: c0, c1, c2, c3" in " ".join(refused.output.split())
    assert set(limits(stand).values()) == {50}
    cheaper = PLANS.replace("limit = 50.0", "limit = 8.0")
    stand.write([], policy=CALM, more=GROUP + cheaper)
    assert stand.call("customer", "suspend", "c5").exit_code == 0, "the others wait for a person"


@pytest.mark.slow
@pytest.mark.usefixtures("fixed_date")
def test_one_customer_of_two_groups_has_two_keys_and_one_state(stand: Stand) -> None:
    stand.write([], policy=CALM, more=GROUP + PLANS + BACKGROUND)
    both = ["customers/acme", "background/acme"]
    targets = stand.document("customer", "add", "acme", "--plan", "pro")["targets"]
    assert [target["name"] for target in targets] == both
    keys = {key["name"].split("/")[-3]: key for key in stand.issued().values()}
    assert {name: key["limit"] for name, key in keys.items()} == {
        "customers": 50,
        "background": 3,
    }
    for words in (["--plan", "free"], ["--limit", "70", "--until", "friday"]):
        lines = sorted(stand.call("customer", "set", "acme", *words).stdout.splitlines())
        assert re.fullmatch(
            r"background/acme: .*[0-9a-f]{12} .*secret/background-keys/acme", lines[0]
        )
        assert words[1] in lines[1]
    for verb, off in (("suspend", True), ("resume", False), ("end", True)):
        result = stand.call("customer", verb, "acme")
        assert result.exit_code == 0, result.output
        assert {key["disabled"] for key in stand.issued().values()} == {off}
    completed = stand.call("customer", "set", "acme", "--plan", "free")
    second, first = sorted(completed.stdout.splitlines())
    assert second == "background/acme is ended: all its keys are disabled"
    assert (
        "customers/acme is ended: all its keys are disabled; once it is active: plan free" in first
    )
    completed = stand.call("customer", "resume", "acme", "--group", "background")
    assert completed.exit_code == 2
    assert "omit --group" in " ".join(completed.output.split())
    assert stand.call("customer", "list", "--group", "background").exit_code == 0


@pytest.mark.slow
@pytest.mark.usefixtures("fixed_date")
def test_a_plan_can_begin_or_end_on_a_day(stand: Stand) -> None:
    stand.write([], policy=CALM, more=GROUP + PLANS)
    stand.call("customer", "add", "acme", "--plan", "pro")
    result = stand.call("customer", "set", "acme", "--plan", "free", "--from", "2030-02-01")
    assert result.exit_code == 0, result.output
    assert "plan pro until 2030-02-01 then free" in " ".join(result.stdout.split())
    assert limits(stand) == {"acme": 50}
    assert "plan free from 2030-02-01" in " ".join(stand.call("customer", "list").stdout.split())
    shown = " ".join(stand.call("status", "customers/acme").stdout.split())
    assert "upcoming plan free from 2030-02-01 00:00 UTC" in shown
    (acme,) = stand.document("customer", "list")["members"]
    assert acme["next"] == [
        {"setting": "plan", "value": "free", "from": "2030-02-01T00:00:00.000Z"}
    ]
    stand.call("customer", "set", "acme", "--plan", "free", "--until", "2030-01-01")
    (acme,) = stand.document("customer", "list")["members"]
    assert (acme["plan"], acme["next"][0]["value"]) == ("free", "pro")
    assert stand.call("customer", "end", "acme", "--from", "2030-02-01").exit_code == 0
    (acme,) = stand.document("customer", "list")["members"]
    assert [change["value"] for change in acme["next"]] == ["pro", "free", "ended"]
    assert stand.call("customer", "add", "beta", "--until", "2030-02-01").exit_code == 0
    assert stand.sandbox.vault.read("customers")["data"]["beta"] == {
        "state": "active until 2030-02-01 then ended"
    }


@pytest.mark.slow
def test_a_suspension_keeps_the_scheduled_end_and_each_command_prints_it(stand: Stand) -> None:
    stand.write([], policy=CALM, more=GROUP + PLANS)
    stand.call("customer", "add", "acme", "--until", "2099-01-15")
    assert (
        "ended from 2099-01-15 00:00 UTC"
        in stand.call("customer", "set", "acme", "--plan", "pro").stdout
    )
    stand.call("customer", "suspend", "acme")
    assert "active until 2099-01-15 then ended" in stand.call("customer", "resume", "acme").stdout
    assert "ended from 2099-01-15 00:00 UTC" in stand.call("status", "customers/acme").stdout
    again = stand.call("customer", "resume", "acme").stdout
    assert "until 2099-01-15 then ended" in again, "a script may repeat it"
    assert "until" not in stand.call("customer", "resume", "acme", "--stay").stdout
    (acme,) = stand.document("customer", "list")["members"]
    assert (acme["state"], acme["next"]) == ("active", [])


def test_resume_cancels_a_scheduled_suspension(stand: Stand) -> None:
    stand.write([], policy=CALM, more=GROUP + PLANS)
    stand.call("customer", "add", "acme", "--until", "2099-03-01")
    result = stand.call(
        "customer", "suspend", "acme", "--from", "2099-01-07", "--why", "card expired"
    )
    assert "until 2099-01-07 then suspended until 2099-03-01 then ended" in result.stdout
    assert stand.call("customer", "resume", "acme").exit_code == 0
    (acme,) = stand.document("customer", "list")["members"]
    assert len(acme["next"]) == 1
    refused = stand.call("customer", "suspend", "acme", "--from", "2099-01-07", "--lock")
    assert "use --from or --lock, not both" in refused.output


def test_a_temporary_plan_keeps_later_scheduled_changes(stand: Stand) -> None:
    stand.write([], policy=CALM, more=GROUP + PLANS)
    stand.call("customer", "add", "acme", "--plan", "pro")
    stand.call("customer", "set", "acme", "--plan", "free", "--from", "2099-03-01")
    stand.call("customer", "set", "acme", "--plan", "free", "--until", "2099-02-01")
    (acme,) = stand.document("customer", "list")["members"]
    assert [acme["plan"], *(change["value"] for change in acme["next"])] == ["free", "pro", "free"]
    result = stand.call("customer", "set", "acme", "--plan", "free", "--until", "2099-03-01")
    assert result.exit_code == 2
    assert "--from DAY" in result.stderr


def test_an_import_previews_scheduled_changes(stand: Stand) -> None:
    stand.write([], policy=CALM, more=GROUP + PLANS)
    stand.call("customer", "add", "acme", "--plan", "pro")
    listed = stand.folder / "customers.csv"
    listed.write_text(
        "member;State;Plan\nacme;Active;Pro\u00a0until  2099-02-01 Then Free\n", "utf-8"
    )
    result = stand.call("customer", "import", str(listed), "--dry-run")
    assert "acme: later nothing -> plan free from 2099-02-01 00:00 UTC" in result.stdout


CREDIT = "[group.plan.credit]\nprepaid = true\n"


def in_the_list(stand: Stand, name: str = "acme") -> dict[str, object]:
    return dict(stand.sandbox.vault.read("customers")["data"][name])


def test_a_temporary_plan_keeps_prepaid_credit(stand: Stand) -> None:
    stand.write([], policy=CALM, more=GROUP + PLANS + CREDIT)
    stand.call("customer", "add", "acme", "--plan", "credit", "--limit", "40")
    stand.call("customer", "set", "acme", "--plan", "pro", "--until", "2099-01-12")
    assert in_the_list(stand)["limit"] == 40
    stand.call("customer", "set", "acme", "--plan", "pro")
    assert "limit" not in in_the_list(stand)


def test_credit_can_begin_on_a_day(stand: Stand) -> None:
    stand.write([], policy=CALM, more=GROUP + PLANS + CREDIT)
    stand.call("customer", "add", "acme", "--plan", "pro")
    later = ("customer", "set", "acme", "--limit", "20", "--from", "2099-01-01", "--plan")
    assert stand.call(*later, "free").exit_code == 2, "that plan has a limit of its own"
    assert stand.call(*later, "credit").exit_code == 0
    paid = {"plan": "pro until 2099-01-01 then credit", "limit": 20}
    assert in_the_list(stand).items() >= paid.items()


@pytest.mark.table
@pytest.mark.parametrize(
    ("has", "typed", "then"),
    [
        ("active until 2099-01-15 then ended", "suspend", None),
        ("active until 2099-01-15 then ended", "end", "active until 2099-02-01 then ended"),
        (
            "active until 2099-01-07 then suspended",
            "end",
            "active until 2099-01-07 then suspended until 2099-02-01 then ended",
        ),
        (
            "free until 2099-01-01 then pro",
            "set --plan free",
            "free until 2099-01-01 then pro until 2099-02-01 then free",
        ),
    ],
)
def test_a_scheduled_change_keeps_the_schedule_before_it(
    stand: Stand, has: str, typed: str, then: str | None
) -> None:
    stand.write([], policy=CALM, more=GROUP + PLANS)
    setting = "plan" if "plan" in typed else "state"
    patch(stand, acme={setting: has})
    result = stand.call("customer", *typed.split(), "acme", "--from", "2099-02-01")
    assert result.exit_code == 0, result.output
    assert in_the_list(stand)[setting] == (then or has)


def test_an_import_rejects_a_day_that_has_passed_unless_the_customer_has_it(stand: Stand) -> None:
    stand.write([], policy=CALM, more=GROUP + PLANS)
    patch(stand, acme={"plan": "pro until 2020-01-08 then free"}, beta={"plan": "pro"})
    listed = stand.folder / "customers.csv"
    for name, code in (("acme", 0), ("beta", 2)):
        listed.write_text(f"member,plan\n{name},pro until 2020-01-08 then free\n")
        result = stand.call("customer", "import", str(listed))
        assert result.exit_code == code, result.output
    assert "customers.csv:2: 2020-01-08 is in the past" in result.stderr


def test_list_reports_invalid_settings_and_omits_them_from_the_export(stand: Stand) -> None:
    stand.write([], policy=CALM, more=GROUP + PLANS)
    stand.call("customer", "add", "acme", "--plan", "pro")
    patch(stand, acme={"plan": "pro until 2099-01-01 then fre"})
    assert "acme" in stand.call("customer", "list").stderr
    assert stand.call("customer", "list", "--csv").stdout.splitlines()[1].startswith("acme,,,,,,")


def test_list_over_fails_if_there_are_too_many_customers_to_look_up(
    stand: Stand, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rotator.services.customers.listing.MAX_CUSTOMER_LOOKUPS", 1)
    stand.write([], policy=CALM, more=GROUP + PLANS)
    patch(stand, acme={}, beta={})
    result = stand.call("customer", "list", "--over", "80")
    assert result.exit_code == 2
    assert "rotator spend customers --over 80" in " ".join(result.stderr.split())


def test_a_customer_can_move_to_a_new_id_without_losing_access(stand: Stand) -> None:
    stand.write([], policy=CALM, more=GROUP + PLANS)
    stand.call("customer", "add", "acme", "--plan", "pro")
    assert stand.call("customer", "add", "apex", "--plan", "pro").exit_code == 0

    def working() -> set[str]:
        keys = stand.issued().values()
        return {key["name"].split("/")[-2] for key in keys if not key["disabled"]}

    assert working() == {"acme", "apex"}
    assert stand.call("customer", "end", "acme").exit_code == 0
    assert (working(), limits(stand)["apex"]) == ({"apex"}, 50)


def test_a_suspension_cancels_a_scheduled_reactivation_but_keeps_the_later_end(
    stand: Stand,
) -> None:
    stand.write([], policy=CALM, more=GROUP)
    patch(
        stand, acme={"state": "suspended until 2099-01-07 then active until 2099-03-01 then ended"}
    )
    result = stand.call("customer", "suspend", "acme")
    assert result.exit_code == 0
    assert "acme: cancelled the reactivation scheduled for 2099-01-07 00:00 UTC" in result.stdout
    assert in_the_list(stand)["state"] == "suspended until 2099-03-01 then ended"
    assert "cancelled" not in stand.call("customer", "suspend", "acme").output
    assert stand.call("customer", "resume", "acme").exit_code == 0
    assert in_the_list(stand)["state"] == "active until 2099-03-01 then ended"


@pytest.mark.parametrize("plan", ["credit", "pro until 2099-01-12 then credit"])
def test_ending_an_increase_keeps_prepaid_credit(stand, plan):
    stand.write([], policy=CALM, more=GROUP + PLANS + CREDIT)
    patch(stand, acme={"plan": plan, "limit": 40})
    run(stand, "customer", "set", "acme", "--limit", "60", "--until", "2099-01-05")
    output = run(stand, "customer", "set", "acme", "--limit", "default")
    assert in_the_list(stand)["limit"] == 40
    assert "the temporary increase has ended" in output
    assert limits(stand) == {"acme": 40 if plan == "credit" else 50}


def test_set_says_when_another_period_ends_an_increase(stand):
    daily = '[group.plan.day]\nlimit = 1.0\nlimit_reset = "daily"\n'
    stand.write([], policy=CALM, more=GROUP + PLANS + daily)
    patch(stand, acme={"plan": "pro until 2099-03-01 then day"})
    for options, message, limit in (
        ("--limit 100 --until 2099-02-01", r"2099-02-01[^;]*; from then on \$50/month", 100),
        (
            "--plan day --from 2099-01-10",
            r"\$100/month lasts until \w+, 2099-01-10.*a scheduled change",
            100,
        ),
        ("--plan day", r"-> \$1/day; .* ended because the period has changed", 1),
    ):
        assert re.search(message, run(stand, "customer", "set", "acme", *options.split()))
        assert limits(stand) == {"acme": limit}
