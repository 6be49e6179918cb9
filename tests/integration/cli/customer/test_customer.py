"""Managing customers with `rotator customer`, without a daemon."""

import re

import pytest

from rotator.core.customers.settings import SETTING_PARSERS
from rotator.sandbox.faults import Fault, FaultKind
from tests.support.scenarios.customers import GROUP, PLANS, key_of, patch, spend
from tests.support.stand import CALM, Stand


@pytest.fixture(autouse=True)
def _group(stand: Stand) -> None:
    stand.write([], policy=CALM, more=GROUP)


def test_a_customer_can_be_added_changed_suspended_resumed_and_ended(stand: Stand) -> None:
    added = stand.document("customer", "add", "acme", "--limit", "50/day")
    key = key_of(stand, "acme")
    assert key is not None
    assert (added["key"], added["secret"]) == (key["hash"], "secret/keys/acme")
    assert (key["limit"], key["limit_reset"]) == (50, "daily")
    assert stand.call("customer", "set", "acme", "--limit", "20/month").exit_code == 0
    same = key_of(stand, "acme")
    assert same is not None
    assert (same["hash"], same["limit"], same["limit_reset"]) == (key["hash"], 20, "monthly")
    for verb, off in (("suspend", True), ("resume", False), ("end", True), ("resume", False)):
        result = stand.call("customer", verb, "acme")
        assert result.exit_code == 0, result.output
        assert stand.issued()[key["hash"]]["disabled"] == off
    listed = stand.document("customer", "list")["members"]
    assert [(customer["name"], customer["state"], customer["limit"]) for customer in listed] == [
        ("acme", "active", 20)
    ]
    assert "customers/acme" in stand.call("status", "customers/acme").stdout


def test_the_audit_trail_keeps_its_name_for_a_change_of_a_customer(stand: Stand) -> None:
    stand.call("customer", "add", "acme")
    modes = [event["mode"] for event in stand.events() if event["event"] == "process.start"]
    assert modes == ["member"]


def test_every_setting_of_a_customer_has_an_option(stand: Stand) -> None:
    stand.call("customer", "add", "acme", "--limit", "50/day", "--policy", "standard")
    stand.write([], policy=CALM, more=GROUP + PLANS)
    stand.call("customer", "add", "beta", "--plan", "pro")
    customers = stand.sandbox.vault.read("customers")["data"]
    assert {*customers["acme"], *customers["beta"]} == {"state", *SETTING_PARSERS}


def test_the_import_help_names_every_column(stand: Stand) -> None:
    output = stand.call("customer", "import", "--help").stdout
    assert {"member", "state", *SETTING_PARSERS} <= set(re.findall(r"\w+", output))


@pytest.mark.table
@pytest.mark.parametrize(
    ("words", "expected_message"),
    [
        (["add", "acme"], "already exists"),
        (["suspend", "other"], "`rotator customer list --group customers`"),
        (["set", "acme"], "--limit or --policy"),
        (["set", "acme", "--limit", "20/year"], "50/month"),
        (["set", "acme", "--limit", "1000000"], "limit must be below $1,000,000"),
        (["set", "acme", "--policy", "unknown"], "nothing was changed"),
        (["add", "a/b"], "the id must have"),
        (["list", "--group", "unknown"], "configured groups: customers"),
    ],
)
def test_a_usage_error_says_how_to_fix_it_and_changes_nothing(
    stand: Stand, words: list[str], expected_message: str
) -> None:
    patch(stand, acme={})
    result = stand.call("customer", *words)
    assert result.exit_code == 2
    assert expected_message in " ".join(result.output.split())
    assert "(in secret/customers)" not in result.output, "it is in the command"
    assert stand.sandbox.vault.read("customers")["data"] == {"acme": {}}


@pytest.mark.table
@pytest.mark.parametrize(
    ("words", "expected_message"),
    [
        (["set", "shop", "--limit", "+10"], "shop: the limit is $20 lifetime now: write 30"),
        (["set", "shop", "--limit", "-5/never"], "now: write 15 for 5 less"),
        (["set", "shop", "--limit", "+ $10"], "write 30 for 10 more"),
        (["set", "shop", "--limit", "+10.25"], "write 30.25 for 10.25 more"),
        (["set", "shop", "--limit", "-50"], "now: write 0"),
        (["set", "shop", "--limit", "+1e3"], "must be a number of US dollars"),
        (["set", "shop", "--limit", "+10", "--until", "friday"], "$20 lifetime now: write 30"),
        (["set", "free", "--limit", "+10"], "free: there is no limit now"),
        (["add", "new", "--limit", "+10"], "new: the limit is $20/month now: write 30"),
    ],
)
def test_a_relative_limit_is_rejected_with_the_absolute_amount_to_use(
    stand: Stand, words: list[str], expected_message: str
) -> None:
    patch(stand, shop={"limit": 20, "limit_reset": "never"}, free={"limit": "unlimited"})
    assert stand.call("run", "--once").exit_code == 0
    before = stand.sandbox.vault.read("customers")["data"]
    result = stand.call("customer", *words)
    assert (result.exit_code, expected_message in " ".join(result.output.split())) == (2, True), (
        result.output
    )
    assert stand.sandbox.vault.read("customers")["data"] == before


def test_invalid_settings_in_the_customer_list_are_reported_before_any_change(stand: Stand) -> None:
    patch(stand, acme={})
    assert stand.call("run", "--once").exit_code == 0
    patch(stand, acme={"limit": "much"})
    assert stand.call("customer", "suspend", "acme").exit_code == 0, "that needs no correct limit"
    before = stand.sandbox.vault.read("customers")["data"]
    result = stand.call("customer", "resume", "acme")
    output = " ".join(result.output.split())
    assert result.exit_code == 2
    assert "nothing was changed: acme: limit must be a number of US dollars" in output
    assert "(in secret/customers)" in output
    assert stand.sandbox.vault.read("customers")["data"] == before
    assert stand.call("customer", "set", "acme", "--limit", "30").exit_code == 0
    assert stand.call("customer", "resume", "acme").exit_code == 0
    key = key_of(stand, "acme") or {}
    assert (key["disabled"], key["limit"]) == (False, 30)


@pytest.mark.slow
@pytest.mark.usefixtures("fixed_date")
def test_a_limit_below_the_amount_spent_says_how_long_requests_are_rejected(stand: Stand) -> None:
    stand.call("customer", "add", "acme")
    spend(stand, "acme", 15.0)
    for period, until in (("month", "until [0-9]+ [A-Z][a-z]+"), ("never", "until you raise")):
        lowered = stand.call("customer", "set", "acme", "--limit", f"10/{period}")
        assert lowered.exit_code == 0
        assert re.search(f"has spent \\$15 of \\$10: requests are rejected {until}", lowered.stdout)
        assert re.search(f" nothing {until}", stand.call("customer", "list").stdout)
    raised = stand.call("customer", "set", "acme", "--limit", "16")
    assert "refused" not in raised.stdout
    assert " $1 " in stand.call("customer", "list").stdout


@pytest.mark.usefixtures("fixed_date")
def test_a_key_disabled_for_exceeding_its_limit_is_enabled_when_the_limit_is_raised(
    stand: Stand,
) -> None:
    off = GROUP.replace('"monthly"', '"monthly", over_limit = "disable"')
    stand.write([], policy=CALM, more=off)
    stand.call("customer", "add", "acme")
    spend(stand, "acme", 15.0)
    lowered = stand.call("customer", "set", "acme", "--limit", "10")
    assert "has spent $15 of $10: requests are rejected until" in lowered.stdout
    stand.call("run", "--once")
    assert (key_of(stand, "acme") or {})["disabled"]
    assert stand.call("customer", "set", "acme", "--limit", "30").exit_code == 0
    key = key_of(stand, "acme") or {}
    assert (key["disabled"], key["limit"]) == (False, 30)


@pytest.mark.slow
@pytest.mark.usefixtures("fixed_date")
def test_list_shows_remaining_budgets_and_works_without_them_if_openrouter_is_unavailable(
    stand: Stand,
) -> None:
    limits = {"acme": "20/never", "monthly": "20/month", "free": "unlimited", "gone": "5/never"}
    for name, limit in limits.items():
        stand.call("customer", "add", name, "--limit", limit)
    for name in ("acme", "monthly"):  # a rotation does not give them more
        spend(stand, name, 18.0)
        stand.call("rotate", f"customers/{name}")
    stand.call("customer", "end", "gone")
    listed = stand.document("customer", "list")["members"]
    assert {customer["name"]: customer["can_spend"] for customer in listed} == {
        "acme": 2.0,
        "monthly": 2.0,
        "free": "unlimited",
        "gone": 0.0,
    }
    near = stand.document("customer", "list", "--over", "80")["members"]
    assert [customer["name"] for customer in near] == ["acme", "monthly"]
    shown = stand.call("spend", "--over", "80").stdout
    assert re.search(r"customers/acme .* 90%\n", shown), shown
    assert "customers/free" not in shown
    spend(stand, "acme", 1.6)
    shown = " ".join(stand.call("check", "customers/acme").stdout.split())
    assert "$0.40 left to spend" in shown
    assert "lower max_tokens, or raise the limit" in shown
    spend(stand, "acme", -1.6)
    shown = stand.call("customer", "list").stdout
    assert re.search(r"acme +active .*\$20 lifetime +90% +\$2 ", shown)
    assert re.search(r"gone +ended .*\$5 lifetime +0% +nothing +-", shown)
    stand.sandbox.faults.add(
        Fault(kind=FaultKind.ERROR, api="openrouter", status=503, count=None, path="*")
    )
    away = stand.call("customer", "list")
    assert away.exit_code == 0
    assert "failed to look up the customers' spending" in away.output
    assert re.search(r"acme +active .*\$20 lifetime +- +\? ", away.stdout)


@pytest.mark.usefixtures("fixed_date")
def test_listing_hundreds_of_new_customers_makes_no_openrouter_calls(stand: Stand) -> None:
    patch(stand, **{f"c{index}": {} for index in range(201)})
    stand.sandbox.calls.reset()
    listed = stand.call("customer", "list").stdout
    assert "`rotator spend customers`" in listed
    assert stand.sandbox.calls.count("openrouter") == 0


@pytest.mark.usefixtures("fixed_date")
def test_an_ended_customer_resumes_with_the_remaining_limit(stand: Stand) -> None:
    stand.call("customer", "add", "acme", "--limit", "20/never")
    spend(stand, "acme", 18.0)
    assert stand.call("customer", "end", "acme").exit_code == 0
    added = stand.call("customer", "add", "acme")
    assert added.exit_code == 2
    assert "`rotator customer resume acme`" in " ".join(added.output.split())
    assert stand.call("customer", "resume", "acme").exit_code == 0
    assert stand.document("customer", "list")["members"][0]["can_spend"] == 2.0


def test_an_import_names_the_customers_whose_stop_awaits_release(stand: Stand) -> None:
    patch(stand, **{f"c{index}": {} for index in range(8)})
    assert stand.call("run", "--once").exit_code == 0
    file = stand.folder / "customers.csv"
    file.write_text("member,state\n" + "".join(f"c{index},ended\n" for index in range(5)))
    result = stand.call("customer", "import", str(file))
    assert result.exit_code == 3
    assert "c0, c1, c2, c3, c4 would be cut off" in result.output
    assert "`rotator release customers`" in result.output


def test_a_customer_on_hold_can_be_suspended(stand: Stand) -> None:
    stand.call("customer", "add", "acme")
    assert stand.call("hold", "customers/acme", "--why", "a test").exit_code == 0
    suspended = stand.call("customer", "suspend", "acme")
    assert (suspended.exit_code, (key_of(stand, "acme") or {})["disabled"]) == (0, True)


def test_the_command_fails_if_openrouter_rejects_the_new_limit(stand: Stand) -> None:
    stand.call("customer", "add", "acme")
    stand.sandbox.faults.add(
        Fault(kind=FaultKind.ERROR, api="openrouter", status=400, count=None, method="PATCH")
    )
    refused = stand.call("customer", "set", "acme", "--limit", "10", "--timeout", "5s")
    assert refused.exit_code != 0
    assert (key_of(stand, "acme") or {})["limit"] == 20


def test_the_customers_of_two_groups_are_kept_apart(stand: Stand) -> None:
    others = GROUP.replace("customers", "partners").replace("secret/keys/", "secret/others/")
    stand.write([], policy=CALM, more=GROUP + others)
    for group, name in (("customers", "acme"), ("partners", "bigco")):
        assert stand.call("customer", "add", name, "--group", group).exit_code == 0
        (listed,) = stand.document("customer", "list", "--group", group)["members"]
        assert listed["name"] == name


def test_an_import_applies_all_rows_or_none(stand: Stand) -> None:
    patch(stand, acme={"limit": 5})
    file = stand.folder / "customers.csv"
    file.write_text("member,limit,state\nacme,20,\nbeta,unlimited,suspended\n")
    shown = stand.call("customer", "import", str(file), "--dry-run").stdout
    assert "acme: limit $5/month -> $20/month" in shown
    assert "beta: new, state suspended, limit unlimited" in shown
    assert stand.sandbox.vault.read("customers")["data"] == {"acme": {"limit": 5}}
    result = stand.call("customer", "import", str(file))
    assert result.exit_code == 0, result.output
    assert stand.sandbox.vault.read("customers")["data"] == {
        "acme": {"limit": 20},
        "beta": {"limit": "unlimited", "state": "suspended"},
    }
    file.write_text("member,limit\nacme,7\nbeta,much\n")
    result = stand.call("customer", "import", str(file))
    assert result.exit_code == 2
    assert 'customers.csv:3: "much" in column limit: limit must be' in result.output
    assert stand.sandbox.vault.read("customers")["data"]["acme"] == {"limit": 20}
    assert "limit=7" not in stand.audit.read_text(), "nobody asked for what was refused"


@pytest.mark.slow
def test_an_import_too_large_for_vault_is_rejected_before_anything_is_written(stand: Stand) -> None:
    file = stand.folder / "customers.csv"
    file.write_text("member\n" + "".join(f"c{index}\n" for index in range(20_000)))
    result = stand.call("customer", "import", str(file))
    assert result.exit_code == 2
    output = " ".join(result.output.split())
    assert "customers.csv: secret/customers: the customer list is full" in output
    assert "customers/c1" not in stand.audit.read_text()


@pytest.mark.slow
def test_status_summarizes_customers_and_reports_problems_in_their_list(stand: Stand) -> None:
    patch(stand, **{f"c{index}": {} for index in range(10)})
    assert stand.call("run", "--once").exit_code == 0
    shown = stand.call("status")
    assert "customers: 10 active, 0 suspended, 0 ended" in shown.stdout
    assert shown.exit_code == 0
    stand.sandbox.vault.write("customers", {"c1": {"state": "ended"}, "c2": {"limit": "much"}})
    shown = stand.call("status")
    assert shown.exit_code == 3
    assert "secret/customers lacks c0, c3, c4, c5, c6 and 3 more" in shown.stdout
    assert "c2: limit must be" in shown.stdout


@pytest.mark.slow
def test_a_mass_ending_waits_until_an_operator_releases_it(stand: Stand) -> None:
    names = [f"c{index}" for index in range(10)]
    patch(stand, **{name: {} for name in names})
    stand.call("run", "--once")
    patch(stand, **{name: {"state": "ended"} for name in names})
    stand.call("run", "--once")
    assert not any(key["disabled"] for key in stand.issued().values())
    assert "`rotator release customers`" in stand.call("status").stdout
    released = stand.call("release", "customers")
    assert "10 customers released" in released.stdout
    stand.call("run", "--once")
    assert all(key["disabled"] for key in stand.issued().values())


@pytest.mark.slow
@pytest.mark.usefixtures("fixed_date")
def test_the_horizon_shows_days_that_exceed_the_write_quota(stand: Stand) -> None:
    stand.write(["a"], policy='every = "1d"', more=GROUP)
    patch(stand, **{f"c{index}": {} for index in range(60)})
    stand.call("run", "--once")
    shown = stand.call("plan", "--horizon", "10d").stdout
    assert "rotations; the quota is 10000 writes a day" in shown
    assert "over the quota" not in shown
    text = stand.path.read_text().replace(
        'timeout = "30s"', 'timeout = "30s"\nwrites_per_day = 100', 1
    )
    stand.path.write_text(text)
    shown = stand.call("plan", "--horizon", "10d").stdout
    assert "days over the quota" in shown


def test_an_unknown_name_points_to_the_customer_list(stand: Stand) -> None:
    assert "`rotator customer list`" in stand.call("status", "acme").output
    assert "it is a group" in stand.call("rotate", "customers").output
    added = stand.call("customer", "add", "acme", "--limit", "60/month").stdout
    assert "state active, limit $60/month;" in " ".join(added.split())


@pytest.mark.slow
def test_a_named_customer_is_stopped_immediately_while_other_stops_await_release(
    stand: Stand,
) -> None:
    patch(stand, **{f"c{index}": {} for index in range(8)})
    assert stand.call("run", "--once").exit_code == 0
    patch(stand, **{f"c{index}": {"state": "ended"} for index in range(5)})
    shown = stand.call("status")
    assert "c0, c1, c2, c3, c4 would be cut off" in shown.stdout
    result = stand.call("customer", "suspend", "c7")
    assert result.exit_code == 0
    assert "customers/c7 is suspended: all its keys are disabled" in result.stdout
    assert (key_of(stand, "c7") or {})["disabled"]
    assert stand.call("customer", "end", "c0").exit_code == 0
    assert (key_of(stand, "c0") or {})["disabled"]
    assert (key_of(stand, "c1") or {})["disabled"] is False


@pytest.mark.slow
def test_release_reports_which_customers_it_affected(stand: Stand) -> None:
    patch(stand, **{f"c{index}": {} for index in range(8)})
    assert stand.call("run", "--once").exit_code == 0
    patch(stand, **{f"c{index}": {"state": "suspended"} for index in range(5)}, c5={"limit": 0})
    single = stand.call("release", "customers/c0")
    assert single.exit_code == 0
    assert "customers/c0 is suspended, so all its keys are disabled" in " ".join(
        single.stdout.split()
    )
    assert [(key_of(stand, f"c{index}") or {})["disabled"] for index in (0, 1)] == [True, False]
    again = stand.call("release", "customers/c0")
    assert (again.exit_code, again.stdout) == (single.exit_code, single.stdout)
    assert "customers/c5 is released" in stand.call("release", "customers/c5").stdout
    assert (key_of(stand, "c5") or {})["limit"] == 0
    assert "customers/c7 is released" in stand.call("release", "customers/c7").stdout
    output = stand.call("release", "customers").stdout
    assert "4 customers released: c1, c2, c3, c4" in output
    assert "no customer of customers was waiting" in stand.call("release", "customers").stdout


def test_check_reports_a_wrong_path_for_the_customer_list(stand: Stand) -> None:
    patch(stand, acme={})
    assert "customers: 1 found" in " ".join(stand.call("check").stdout.split())
    stand.write([], policy=CALM, more=GROUP.replace('"secret/customers"', '"nowhere/customers"'))
    result = stand.call("check")
    assert result.exit_code != 0
    assert "correct that path in the configuration" in result.output
    assert stand.call("status").exit_code == 2


@pytest.mark.table
@pytest.mark.parametrize(
    ("words", "expected_message"),
    [
        (
            ["--limit", "500/day"],
            "more than the group's max_limit allows: at most $16.12/day; to allow more, raise max_limit in",
        ),
        (
            ["--limit", "501"],
            "limit must not be more than the group's max_limit of $500; to allow more, raise max_limit in",
        ),
        (["--limit", "unlimited"], "no customer can be unlimited while it is set"),
        (["--limit", "900/never"], "the unspent part of the limit must not be more"),
    ],
)
def test_no_customer_can_be_given_more_than_max_limit(
    stand: Stand, words: list[str], expected_message: str
) -> None:
    stand.write([], policy=CALM, more=f"{GROUP}max_limit = 500")
    stand.call("customer", "add", "acme")
    for verb, name in (("set", "acme"), ("add", "new")):
        result = stand.call("customer", verb, name, *words)
        assert (result.exit_code, expected_message in " ".join(result.output.split())) == (2, True)
        is_top_up = verb == "set" and "unspent" in expected_message
        assert ("repeat the command" in " ".join(result.output.split())) is is_top_up


@pytest.mark.usefixtures("fixed_date")
def test_repeated_top_ups_can_exceed_max_limit_in_total(stand: Stand) -> None:
    stand.write([], policy=CALM, more=f"{GROUP}max_limit = 50")
    assert stand.call("customer", "add", "shop", "--limit", "40/never").exit_code == 0
    spend(stand, "shop", 35.0)
    bought = stand.call("customer", "set", "shop", "--limit", "80/never")
    assert bought.exit_code == 0, bought.output
    assert (key_of(stand, "shop") or {})["limit"] == 80
    assert "customer list" not in stand.call("status").stdout


@pytest.mark.slow
def test_a_sign_up_without_a_limit_gets_max_limit(stand: Stand) -> None:
    free = GROUP.replace("key = {", "# key = {")
    stand.write([], policy=CALM, more=free)
    patch(stand, old={})
    assert stand.call("run", "--once").exit_code == 0
    stand.write([], policy=CALM, more=f"{free}max_limit = 500")
    patch(stand, new={}, daily={"limit": 50, "limit_reset": "daily"})
    assert stand.call("run", "--once").exit_code == 3, "one of them gets less than was asked for"
    keys = {name: key_of(stand, name) or {} for name in ("old", "new", "daily")}
    assert {name: (key["limit"], key["limit_reset"]) for name, key in keys.items()} == {
        "old": (None, None),
        "new": (500, "monthly"),
        "daily": (16.12, "daily"),
    }
    assert "asks for more than `max_limit` for daily" in " ".join(
        stand.call("status").stdout.split()
    )
    more = stand.call("customer", "set", "daily", "--limit", "+1").output
    assert "the limit is $16.12/day now: write 17.12 for 1 more" in " ".join(more.split())
    output = " ".join(stand.call("check").stdout.split())
    assert "customers/old kept a limit above `max_limit`" in output
    assert "`rotator customer set old --limit 500.00`" in output
    assert stand.call("customer", "set", "old", "--limit", "500.00").exit_code == 0
    assert "customers/old" not in stand.call("check").stdout


@pytest.mark.slow
def test_releasing_a_group_retries_failed_customers_and_changes_no_others(
    stand: Stand,
) -> None:
    patch(stand, fine={}, held={})
    assert stand.call("run", "--once").exit_code == 0
    assert stand.call("hold", "customers/held", "--why", "a dispute").exit_code == 0
    before = key_of(stand, "fine")
    patch(stand, acme={}, beta={})
    stand.sandbox.faults.add(
        Fault(kind=FaultKind.ERROR, method="POST", path="*/data/keys/*", status=403, count=None)
    )
    assert stand.call("run", "--once").exit_code == 1
    stand.sandbox.faults.clear()
    assert stand.call("run", "--once").exit_code == 1, "they wait for their next try"
    released = stand.call("release", "customers")
    assert released.exit_code == 0, released.output
    assert "2 customers retried: acme, beta" in released.stdout
    assert key_of(stand, "acme")
    assert key_of(stand, "beta")
    assert key_of(stand, "fine") == before
    assert stand.document("status", "customers/held")["targets"][0]["state"] == "held"


def test_releasing_a_group_fails_if_a_retry_fails(stand: Stand) -> None:
    patch(stand, acme={})
    faults = stand.sandbox.faults
    faults.add(
        Fault(kind=FaultKind.ERROR, method="POST", path="*/data/keys/*", status=403, count=None)
    )
    assert stand.call("run", "--once").exit_code == 1
    faults.add(
        Fault(kind=FaultKind.ERROR, method="POST", path="*/rotator/*acme", status=403, count=None)
    )
    released = stand.call("release", "customers")
    assert "rotator: customers/acme: " in released.stderr
    assert released.exit_code == 1
    assert "was waiting" not in released.stdout
