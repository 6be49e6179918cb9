"""With a real Vault, faults that no failed command reveals are still reported."""

from contextlib import ExitStack

from rotator.sandbox.openrouter import Budget, key_hash
from tests.applications.drill import DaemonWithVault, RunsWithVault

DAY = 24 * 3600


def test_daily_rotations_do_not_hide_a_failing_hook(tmp_path, receiver, real_vault):
    with ExitStack() as stack:
        drill = RunsWithVault(stack, tmp_path, receiver, real_vault)
        config = drill.machine.config
        hook = '[[hook]]\non = "before_disable"\ncall = ["false"]\n'
        config.write_text(f'{config.read_text()}grace = "4h"\n{hook}')
        drill.start("shop")
        for _ in range(5):
            drill.wait(DAY // 2)
            drill.run("rotate", "shop")
            drill.send_requests()
            drill.wait(DAY // 2)
            drill.machine.rotator("run", "--once")
    assert sum("has been failing" in text for text in drill.notifications) == 1


def test_a_mistyped_field_needs_attention_until_it_is_released(tmp_path, receiver, real_vault):
    with ExitStack() as stack:
        drill = RunsWithVault(stack, tmp_path, receiver, real_vault)
        key = drill.create_key()
        drill.write_secret("shop", {"LLM_TOKEN": key})
        drill._add("shop")
        drill.start()
        drill.wait(DAY)
        drill.run("rotate", "shop")
        drill.wait(8 * DAY)
        drill.account.complete(f"Bearer {key}", {})
        drill.wait(DAY)
        assert drill.machine.rotator("run", "--once").exit_code == 3
        assert drill.machine.rotator("status").exit_code == 3
        (warning,) = (text for text in drill.notifications if "field LLM_TOKEN" in text)
        drill.follow(warning, after="on purpose")
        drill.run("run", "--once")
        drill.run("status")


def test_the_daemon_reports_a_spent_budget_once_until_it_is_removed(tmp_path, receiver, real_vault):
    with ExitStack() as stack:
        drill = DaemonWithVault(stack, tmp_path, receiver, real_vault)
        account = drill.account
        account.budgets.append(Budget("workspace", account.default_workspace, 5))
        drill.start("shop")
        runaway = key_hash(drill.create_key())
        account.spend(runaway, 5)
        drill.wait(300)
        account.set_deleted(runaway)
        drill.wait(300)
        assert drill.machine.rotator("status", "shop").exit_code == 3
        drill.run("run", "--once")
        account.budgets.clear()
        drill.wait(120)
        drill.run("status")
    assert sum("budget is spent" in text for text in drill.notifications) == 1
