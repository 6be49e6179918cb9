"""0.15.0 shares the record of alerts, but lacks two outages, and pages for a key that has room."""

from __future__ import annotations

from datetime import timedelta

import pytest

from rotator.adapters.clock import SystemClock
from rotator.sandbox.openrouter import key_hash
from tests.support.clock import FIXED_DATE
from tests.support.notifications import configure_lists
from tests.support.releases.stages import Program

OLD_PROGRAM = """
from datetime import UTC, datetime, timedelta
from rotator.adapters.clock import SystemClock
from rotator.cli import main
SystemClock.now = lambda _: datetime.now(UTC) + timedelta(seconds={seconds})
main()
"""


@pytest.mark.parametrize("loss", ["deleted", "disabled"])
def test_alternating_runs_repeat_no_alert(stand, receiver, pager, released, monkeypatch, loss):
    def run(**after):
        stand.times.advance(timedelta(**after))
        return stand.call("run", "--once").exit_code

    def alternate():
        for _ in range(2):
            code = run(minutes=6)
            stand.times.advance(timedelta(minutes=1))
            program = OLD_PROGRAM.format(seconds=stand.times.shift.total_seconds())
            old = Program(stand, released("0.15.0")).run("run", "--once", python=program)
            assert "shop" in old.stdout, old.stderr
            assert old.returncode == code

    stand.times.shift = FIXED_DATE - stand.times()
    monkeypatch.setattr(SystemClock, "now", lambda _: stand.times())
    account = stand.sandbox.account
    lists = configure_lists(stand.folder, to=receiver, urgent=pager)
    text = stand.write(["shop", "worker", "tagger"], more=f"[notify]\n{lists}").read_text()
    stand.path.write_text(f'{text}key = {{ limit = 20, limit_reset = "monthly" }}\n')
    run()
    old_key = stand.value("worker")
    account.spend(stand.served("tagger"), 10)
    assert stand.call("rotate", "worker", "tagger", "--yes").exit_code == 0
    stand.times.advance(timedelta(hours=25))
    account.complete(f"Bearer {old_key}", {})
    run()

    stand.put("changeme", "shop")
    account.spend(stand.served("tagger"), 9.5)
    if loss == "deleted":
        account.set_deleted(key_hash(old_key))
    else:
        account.set_disabled(key_hash(old_key), disabled=True)
    alternate()
    account.complete(f"Bearer {stand.value('worker')}", {})
    alternate()

    lines = [line for message in receiver.messages for line in message["body"].splitlines()]
    assert len(lines) == len(set(lines))
    assert sum("may not have switched" in line for line in lines) == 1
    assert [headline for _, headline in pager.take()] == [
        "shop: the key was overwritten",
        "tagger: the limit is almost spent",
        "worker: the old key in use no longer works",
    ]
