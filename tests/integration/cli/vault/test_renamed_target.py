"""A rename works under least-privilege policies."""

from datetime import timedelta

import pytest


def run(stand, *arguments):
    result = stand.call(*arguments)
    assert result.exit_code == 0, result.output
    assert "failed" not in result.output
    return result.output


def rename(stand, old, new):
    """Rename a target, and use the policy that is printed afterwards."""
    stand.path.write_text(stand.path.read_text().replace(f'name = "{old}"', f'name = "{new}"'))
    stand.environment["STAND_VAULT_TOKEN"] = stand.least_token(sees_others=True)


@pytest.mark.slow
def test_a_rename_works_without_permission_to_write_the_former_ledger(
    fixed_date, stand, advance_clock
):
    stand.write(["shop"], policy='every = "30d"\ngrace = "1d"')
    run(stand, "run", "--once")
    old = stand.served("shop")
    stand.sandbox.account.spend(old, 3.0)
    run(stand, "rotate", "shop")
    run(stand, "hold", "shop", "--why", "maintenance")
    rename(stand, "shop", "web")

    run(stand, "run", "--once")

    assert "maintenance" in run(stand, "status", "web")
    assert "shop" not in run(stand, "spend")
    assert stand.document("status")["unaccounted_keys"] == []
    run(stand, "release", "web")
    stand.sandbox.account.spend(stand.served("shop"), 1.0)
    for _ in range(2):
        advance_clock(timedelta(days=2))
        run(stand, "run", "--once")
    assert not stand.sandbox.account.works(old)


def test_a_rename_works_without_permission_to_list_the_ledgers(fixed_date, stand):
    stand.write(["shop", "web"])
    stand.environment["STAND_VAULT_TOKEN"] = stand.least_token(sees_others=False)
    stand.write(["shop"])
    stand.put(stand.make_key(), "shop")
    stand.call("run", "--once")
    stand.call("hold", "shop", "--why", "maintenance")
    stand.path.write_text(stand.path.read_text().replace('name = "shop"', 'name = "web"'))

    assert stand.call("run", "--once").exit_code == 0

    assert "maintenance" in stand.call("status", "web").output


@pytest.mark.slow
@pytest.mark.parametrize("is_held", [True, False])
def test_a_return_to_the_former_name_keeps_what_happened_in_between(
    fixed_date, stand, advance_clock, is_held
):
    stand.write(["shop"], policy='every = "30d"\ngrace = "1d"')
    run(stand, "run", "--once")
    run(stand, "hold", "shop", "--why", "outdated")
    rename(stand, "shop", "web")
    run(stand, "release", "web")
    run(stand, "rotate", "web")
    interim = stand.served("shop")
    run(stand, "rotate", "web")
    if is_held:
        run(stand, "hold", "web", "--why", "maintenance")

    rename(stand, "web", "shop")

    for _ in range(3):
        status = run(stand, "status")
        assert "outdated" not in status
        assert ("maintenance" in status) == is_held
        run(stand, "run", "--once")
        advance_clock(timedelta(hours=30))
    assert stand.sandbox.account.works(interim) == is_held
    assert stand.sandbox.account.works(stand.served("shop"))


@pytest.mark.slow
def test_removing_a_renamed_target_does_not_revive_its_former_ledger(fixed_date, stand):
    stand.write(["shop", "other"], policy='every = "30d"\ngrace = "1d"')
    run(stand, "run", "--once")
    run(stand, "rotate", "shop")
    rename(stand, "shop", "web")
    run(stand, "run", "--once")

    run(stand, "remove", "web", "--yes")
    stand.environment["STAND_VAULT_TOKEN"] = stand.least_token(sees_others=True)

    assert {keys["target"] for keys in stand.document("status")["unaccounted_keys"]} == {"web"}
