"""`rotator customer` with several customers in one command, and with a recorded reason."""

import json

import pytest

from rotator.sandbox.faults import Fault, FaultKind
from tests.integration.cli.confirmation import on_a_terminal
from tests.support.scenarios.customers import GROUP, PLANS, key_of, patch
from tests.support.stand import CALM, Stand


@pytest.fixture(autouse=True)
def _group(stand: Stand) -> None:
    stand.write([], policy=CALM, more=GROUP)


def add_customers(stand: Stand, number: int) -> list[str]:
    """Add `number` customers with keys, and return their names."""
    names = [f"c{index}" for index in range(number)]
    patch(stand, **{name: {} for name in names})
    assert stand.call("run", "--once").exit_code == 0
    return names


def disabled_customers(stand: Stand) -> set[str]:
    """Return the customers whose keys are disabled or missing."""
    names = stand.sandbox.vault.read("customers")["data"]
    return {name for name in names if (key_of(stand, name) or {"disabled": True})["disabled"]}


def written(stand: Stand) -> list[int]:
    """Return the current versions of the customer list and of its roster."""
    paths = ("customers", "rotator/groups/customers/secret/customers")
    return [stand.sandbox.vault.metadata(path)["current_version"] for path in paths]


@pytest.mark.slow
def test_several_customers_are_changed_in_one_write_and_each_has_a_line(stand: Stand) -> None:
    assert stand.call("customer", "add", "a", "b", "customers/c", "b").exit_code == 0
    assert disabled_customers(stand) == set()
    for verb, expected in (
        (["suspend"], "is suspended: all its keys are disabled"),
        (["resume"], ": state active; "),
        (["set", "--limit", "30"], ": limit $20/month -> $30/month; "),
        (["end"], "is ended: all its keys are disabled"),
    ):
        before = written(stand)
        result = stand.call("customer", *verb, "a", "b", "c")
        assert result.exit_code == 0, result.output
        assert written(stand) == [version + 1 for version in before]
        lines = sorted(result.stdout.splitlines())
        assert [line[:11] for line in lines] == ["customers/a", "customers/b", "customers/c"]
        assert all(expected in line for line in lines)
        assert disabled_customers(stand) == ({"a", "b", "c"} if "disabled" in expected else set())


def test_one_error_changes_nothing_and_the_message_lists_all_affected_names(stand: Stand) -> None:
    stand.call("customer", "add", "here", "gone", "left")
    stand.call("customer", "end", "gone", "left")
    before, trail = written(stand), stand.audit.read_text().count('"command":"member"')
    for words, expected in (
        (
            ["suspend", "here", "x", "y"],
            ["no customers/x, customers/y: `rotator customer list --group customers`"],
        ),
        (["set", "here", "x y", "--limit", "5"], ["`rotator customer add 'x y'` adds it"]),
        (
            ["add", "new", "here", "gone", "left"],
            [
                "customers/gone, customers/left have left: `rotator customer resume gone left`",
                "customers/here already exists: `rotator status customers/here`",
            ],
        ),
        (["add", "new", "a/b"], ["a/b: the id must have"]),
        (["add", "n1", "n2", "--policy", "gold"], ["n1, n2: policy must be the name of a policy"]),
    ):
        result = stand.call("customer", *words)
        assert result.exit_code == 2
        shown = " ".join(result.output.split())
        assert all(fragment in shown for fragment in ["nothing was changed", *expected]), shown
    assert written(stand) == before
    assert stand.audit.read_text().count('"command":"member"') == trail


def test_a_misspelled_id_suggests_the_closest_customer(stand: Stand) -> None:
    stand.call("customer", "add", "acme")
    for typed in ("ACME", "acmee"):
        result = stand.call("customer", "suspend", typed)
        assert result.exit_code == 2
        assert f"there is no customers/{typed}: did you mean acme?" in " ".join(
            result.output.split()
        )


@pytest.mark.parametrize(
    ("store", "existing", "twin"), [("stand", "acme", "Acme"), ("embedded", "007", "7")]
)
def test_an_id_that_differs_only_in_format_is_added_only_by_import(request, store, existing, twin):
    stand = request.getfixturevalue(store)
    stand.write([], more=GROUP)
    stand.call("customer", "add", existing)
    refused = stand.call("customer", "add", "other", twin)
    assert (refused.exit_code, len(stand.issued())) == (2, 1)
    assert f"differs from {existing} only in" in refused.stderr
    advised = refused.stderr.split("`")[1].replace("FILE", "-").split()[1:]
    assert "1 new, 0 changed" in stand.call(*advised, stdin=f"member\n{twin}").stdout
    assert stand.call("customer", "add", "other", f"{existing}0").exit_code == 0


def test_a_customers_full_name_selects_the_group(stand: Stand) -> None:
    team = GROUP.replace("customers", "team").replace("secret/keys", "secret/team-keys")
    stand.write([], policy=CALM, more=GROUP + team)
    assert "choose one with --group" in stand.call("customer", "add", "ann").stderr
    assert stand.call("customer", "add", "team/ann", "--limit", "0").exit_code == 0
    output = " ".join(stand.call("check", "team/ann").stdout.split())
    assert "team/ann may spend nothing: its limit is $0" in output
    assert "`rotator customer set team/ann --limit" in output
    assert stand.call("customer", "suspend", "team/ann").exit_code == 0
    assert stand.call("customer", "resume", "team/ann").exit_code == 0


def test_a_customer_without_a_key_gets_its_validation_error_instead_of_a_name_suggestion(
    stand: Stand,
) -> None:
    """The error must not suggest another customer with a similar name."""
    stand.call("customer", "add", "acme1")
    patch(stand, acme2={"limit": "much"})
    for words in (
        ["check", "customers/acme2"],
        ["status", "customers/acme2"],
        ["history", "customers/acme2"],
        ["rotate", "customers/acme2"],
        ["customer", "set", "acme2", "--limit", "5"],
    ):
        result = stand.call(*words)
        assert result.exit_code == 2
        shown = " ".join(result.output.split())
        assert "customers/acme2 gets no key, because its settings in secret/customers" in shown
        assert "limit must be" in shown
        assert "did you mean" not in shown
    assert stand.call("customer", "add", "acme2", "--limit", "5").exit_code == 0


@pytest.mark.slow
def test_the_advice_for_invalid_settings_works_and_keeps_custom_fields(
    stand: Stand,
) -> None:
    facts: dict[str, object] = {"email": "beta@example.com", "stripe_id": "cus_1"}
    plans = GROUP + PLANS
    cases: list[tuple[str, dict[str, object], str]] = [
        (GROUP, {"Limit": 5}, "--limit USD"),
        (GROUP, {"limit": "much"}, "--limit USD"),
        (GROUP, {"limit_reset": "yearly"}, "--limit USD/month"),
        (GROUP, {"policy": "gold"}, "--policy NAME"),
        (GROUP, {"state": "on"}, ""),
        (plans, {"plna": "pro"}, "--plan NAME"),
        (plans, {"Limit": 5}, "--plan NAME"),
    ]
    for number, (group, wrong, option) in enumerate(cases):
        stand.write([], policy=CALM, more=group)
        name = f"beta{number}"
        patch(stand, **{name: facts | wrong})
        shown = " ".join(stand.call("status", f"customers/{name}").output.split())
        command = f"rotator customer add {name} {option}".strip()
        assert f"Correct them there, or run `{command}`" in shown
        real = {"NAME": "pro" if group == plans else "standard", "USD": "5", "USD/month": "5/month"}
        result = stand.call(*(real.get(word, word) for word in command.split()[1:]))
        assert result.exit_code == 0, result.output
        assert stand.sandbox.vault.read("customers")["data"][name].items() >= facts.items()


def test_the_reason_appears_in_the_history_with_control_characters_escaped(stand: Stand) -> None:
    stand.call("customer", "add", "acme", "beta")
    words = ("customer", "suspend", "acme", "beta", "--why", "has not paid\x1b[2J")
    assert stand.call(*words).exit_code == 0
    for command in (["history", "customers/acme"], ["status", "customers/beta"]):
        shown = stand.call(*command).stdout
        assert "saved its settings: state=suspended (has not paid\\x1b[2J)" in shown
    refused = stand.call("customer", "resume", "acme", "--why", "sk-or-v1-" + "0" * 64)
    assert refused.exit_code == 2
    assert "seems to contain a secret" in refused.output


@pytest.mark.slow
@pytest.mark.parametrize("words", [("suspend",), ("end",), ("set", "--limit", "0.5")])
def test_stopping_more_than_max_ended_customers_requires_confirmation(
    stand: Stand, words: tuple[str, ...]
) -> None:
    names = add_customers(stand, 5)
    before = written(stand)
    refused = stand.call("customer", *words, *names[:4])
    assert refused.exit_code == 2
    output = " ".join(refused.output.split())
    assert "nothing was changed. This cuts off 4 of 5 customers: c0, c1, c2, c3." in output
    assert "add --yes" in output
    assert written(stand) == before
    assert stand.call("customer", *words, *names[:4], "--yes").exit_code == 0
    assert written(stand) == [version + 1 for version in before]
    assert stand.call("customer", *words, *names).exit_code == 0, "only one of them still works"


@pytest.mark.slow
def test_on_a_terminal_a_mass_stop_prompts_for_confirmation(stand: Stand) -> None:
    names = add_customers(stand, 4)
    code, _, shown = on_a_terminal(stand, "n\n", "customer", "suspend", *names)
    assert code == 1
    assert "This cuts off 4 of 4 customers: c0, c1, c2, c3. Continue? [y/N]" in shown
    assert disabled_customers(stand) == set()
    code, out, _ = on_a_terminal(stand, "y\n", "customer", "suspend", *names, "--json")
    assert code == 0
    assert [target["name"] for target in json.loads(out)["targets"]] == [
        f"customers/{name}" for name in names
    ]
    assert disabled_customers(stand) == set(names)


@pytest.mark.slow
def test_earlier_stops_by_other_writers_do_not_count_toward_the_confirmation_threshold(
    stand: Stand,
) -> None:
    names = add_customers(stand, 8)
    patch(stand, **{name: {"state": "ended"} for name in names[:3]})
    assert stand.call("run", "--once").exit_code == 0
    assert stand.call("customer", "suspend", *names[3:6]).exit_code == 0
    assert disabled_customers(stand) == set(names[:6])


def test_the_exit_code_is_the_worst_result_and_json_has_each_customers_result(stand: Stand) -> None:
    add_customers(stand, 2)
    key = (key_of(stand, "c1") or {})["hash"]
    stand.sandbox.faults.add(
        Fault(kind=FaultKind.ERROR, api="openrouter", status=400, count=None, path=f"*{key}")
    )
    targets = stand.document("customer", "suspend", "c0", "c1", "--timeout", "5s", code=1)[
        "targets"
    ]
    assert [(target["name"], target["result"]) for target in targets] == [
        ("customers/c0", "done"),
        ("customers/c1", "failed"),
    ]
    single = stand.document("customer", "suspend", "c0")
    assert single == targets[0], "the same object as for one name"
