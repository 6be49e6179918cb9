"""With a real Vault, faults that leave the application working are still reported."""

from __future__ import annotations

from contextlib import ExitStack

from tests.applications.drill import RunsWithVault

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
