"""One key in the secrets of several applications, as is common before rotator is introduced."""

import pytest

from tests.support.stand import BLOCKING, CALM, QUICK, Stand, eventually

pytestmark = pytest.mark.slow


def shared(stand: Stand, *names: str) -> str:
    """Put one key into the secrets of some applications, and return its hash."""
    value = stand.make_key("one for all")
    for name in names:
        stand.put(value, name)
    stand.write(names, policy=CALM)
    return stand.served(names[0])


def test_every_target_that_shares_a_key_reports_it_from_the_first_plan_on(stand: Stand) -> None:
    names = ("billing", "search", "support")
    shared(stand, *names)
    for words in (("plan",), ("status",)):
        if words == ("status",):
            assert stand.call("run", "--once").exit_code == 3
        targets = stand.document(*words, code=3)["targets"]
        assert {target["name"]: target["state"] for target in targets} == dict.fromkeys(
            names, "attention"
        )
    assert {target["next_due"] for target in targets} == {None}
    typed = "rotate billing search support"
    assert f"To give each target its own key, run `rotator {typed}`." in " ".join(
        stand.call("status").stdout.split()
    )
    checks = [check for check in stand.document("check")["checks"] if check["warning"]]
    assert [(check["detail"], check["hint"]) for check in checks] == [
        (
            "billing, search, support: Several targets share this key, so it is not rotated on schedule.",
            f"To give each target its own key, run `rotator {typed}`.",
        )
    ]
    assert stand.call(*typed.split()).exit_code == 0
    assert stand.call("status").exit_code == 0


def test_the_installed_command_keeps_a_key_that_an_application_outside_the_file_uses(
    stand: Stand,
) -> None:
    stand.fork = False
    old = shared(stand, "billing", "search")
    stand.write(["billing", "search"], policy=QUICK)
    assert stand.run("run", "--once").returncode == 3
    assert stand.run("rotate", "search").returncode == 0
    stand.write(["search"], policy=QUICK)

    def status_output() -> str:
        assert stand.run("run", "--once").returncode in (0, 3)
        return stand.run("status", "search").stdout

    assert eventually(
        lambda: "secret/apps/billing#OPENROUTER_API_KEY" in status_output(), "who uses it"
    )
    assert not stand.issued()[old]["disabled"]
    refused = stand.run("retire", "search")
    assert refused.returncode == 1
    assert "secret/apps/billing#OPENROUTER_API_KEY" in refused.stderr
    stand.put("another value", "billing")
    assert eventually(
        lambda: status_output() and stand.issued()[old]["disabled"], "nobody holds it"
    )


def test_check_asks_for_the_ledgers_of_another_file_with_the_same_state(stand: Stand) -> None:
    stand.write(["billing"])
    assert stand.call("run", "--once").exit_code == 0
    stand.write(["search"])
    assert stand.call("run", "--once").exit_code == 0

    def checked(*, sees_others: bool) -> str:
        token = stand.least_token(sees_others=sees_others)
        result = stand.call("check", STAND_VAULT_TOKEN=token)
        assert result.exit_code == 0, result.output
        return result.output

    assert "not in this configuration: billing" in checked(sees_others=False)
    assert "other ledgers" not in checked(sees_others=True)


def test_a_key_shared_with_another_configuration_is_found_through_the_ledgers(
    stand: Stand,
) -> None:
    old = shared(stand, "billing", "search")
    for name in ("billing", "search"):  # no process ever sees both
        stand.write([name], policy=QUICK)
        assert stand.call("run", "--once").exit_code == 0
    assert stand.call("rotate", "search").exit_code == 0
    assert eventually(lambda: "secret/apps/billing" in stand.call("run", "--once").output, "seen")
    assert not stand.issued()[old]["disabled"]


def in_two_files(stand: Stand, policy: str) -> str:
    """Share one key between two configurations (chat and search; reports), and return its hash."""
    old = shared(stand, "reports", "chat", "search")
    for names in (["reports"], ["chat", "search"]):
        stand.write(names, policy=policy)
        assert stand.call("run", "--once").exit_code in (0, 3)
    return old


@pytest.mark.parametrize("sees_others", [True, False])
def test_an_emergency_names_the_command_to_run_for_a_target_of_another_configuration(
    stand: Stand, *, sees_others: bool
) -> None:
    old = in_two_files(stand, CALM)
    token = stand.least_token(sees_others=sees_others)
    result = stand.call("rotate", "chat", "--compromised", STAND_VAULT_TOKEN=token)
    assert (result.exit_code, stand.issued()[old]["disabled"]) == (0, True)
    typed = "rotate reports --compromised"
    expected = (
        f"`rotator {typed}`, with its configuration,"
        if sees_others
        else "run `rotator check` there"
    )
    assert expected in " ".join(result.stderr.split())
    stand.write(["reports"])
    assert stand.call(*typed.split()).exit_code == 0
    assert stand.sandbox.account.works(stand.served("reports"))


def test_the_advice_about_a_blocked_key_works_if_another_file_uses_it(stand: Stand) -> None:
    old = in_two_files(stand, BLOCKING)
    assert stand.call("rotate", "chat", "search").exit_code == 0

    def status_output() -> str:
        stand.sandbox.account.spend(old, 0.01)  # a key that was never used would just be disabled
        stand.call("run", "--once")
        return " ".join(stand.call("status").stdout.split())

    assert eventually(lambda: "secret/apps/reports#" in status_output(), "who uses it")
    assert "rotator retire" not in status_output()
    stand.write(["reports"], policy=BLOCKING)
    assert stand.call("rotate", "reports").exit_code == 0
    stand.write(["chat", "search"], policy=BLOCKING)
    assert eventually(lambda: "`rotator retire chat" in status_output(), "now that is the advice")
    assert stand.call("retire", "chat").exit_code == 0
    assert stand.issued()[old]["disabled"]
