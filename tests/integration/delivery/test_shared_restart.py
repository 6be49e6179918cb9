"""Files in several directories can belong to one service, whose restarts systemd counts."""

import pytest

from rotator.adapters.clock import SystemClock
from rotator.adapters.hooks.configured import Hook


@pytest.mark.usefixtures("instant_sleep")
def test_one_command_runs_at_most_four_times_in_ten_seconds(embedded, monkeypatch):
    files = [embedded.folder / f"agent{number}" / ".env" for number in range(5)]
    for file in files:
        file.parent.mkdir()
        file.touch(0o600)
        file.write_text(f"OPENROUTER_API_KEY={embedded.make_key()}\n")
    embedded.write((), daemon="workers = 1")
    added = embedded.call("add", *map(str, files), "--restart", "true", "--yes")
    assert added.exit_code == 0, added.output
    restarts = []
    monkeypatch.setattr(Hook, "run", lambda *_: restarts.append(SystemClock().monotonic()) or "")
    rotated = embedded.call("rotate", "--all", "--yes")
    assert rotated.exit_code == 0, rotated.output
    assert restarts[4] - restarts[0] >= 10
