"""`remove` promises only what later runs can do under the Vault policy."""

from datetime import timedelta

import pytest

from rotator.adapters.clock import SystemClock
from tests.support.scenarios.application import NAME, POLICY
from tests.support.stand import Stand


@pytest.mark.parametrize("may_list", [True, False])
def test_remove_says_whether_runs_can_find_an_imported_old_key(
    stand: Stand, monkeypatch: pytest.MonkeyPatch, may_list: bool
) -> None:
    monkeypatch.setattr(SystemClock, "now", lambda _: stand.times())
    stand.put(stand.make_key())
    stand.write([NAME, "other"], policy=POLICY)
    token = {"STAND_VAULT_TOKEN": stand.least_token(sees_others=may_list)}
    stand.call("run", "--once", **token)
    old_hash = stand.served()
    stand.put(stand.make_key())
    stand.call("run", "--once", **token)

    output = " ".join(stand.call("remove", NAME, "--yes", **token).output.split())
    advice = f"keys disable {old_hash[:12]}"
    assert ("a later run disables it" in output, advice in output) == (may_list, not may_list)
    for _ in range(3):
        stand.times.shift += timedelta(hours=26)
        stand.call("run", "--once", **token)
    assert stand.sandbox.account.works(old_hash) is not may_list
    if not may_list:
        assert stand.call(*advice.split(), "--yes", **token).exit_code == 0
        assert not stand.sandbox.account.works(old_hash)
