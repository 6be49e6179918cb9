"""A rename works under least-privilege policies."""

from __future__ import annotations

from datetime import timedelta


def test_a_rename_works_without_permission_to_write_the_former_ledger(
    fixed_date, stand, advance_clock
):
    def run(*arguments):
        result = stand.call(*arguments)
        assert result.exit_code == 0, result.output
        assert "failed" not in result.output
        return result.output

    stand.write(["shop"], policy='every = "30d"\ngrace = "1d"')
    run("run", "--once")
    old = stand.served("shop")
    stand.sandbox.account.spend(old, 3.0)
    run("rotate", "shop")
    run("hold", "shop", "--why", "maintenance")
    stand.path.write_text(stand.path.read_text().replace('name = "shop"', 'name = "web"'))
    stand.environment["STAND_VAULT_TOKEN"] = stand.least_token(sees_others=True)

    run("run", "--once")

    assert "maintenance" in run("status", "web")
    assert "shop" not in run("spend")
    assert stand.document("status")["unaccounted_keys"] == []
    run("release", "web")
    for _ in range(2):
        advance_clock(timedelta(days=2))
        run("run", "--once")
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
