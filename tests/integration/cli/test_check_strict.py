"""`check --strict` fails on warnings."""

from __future__ import annotations

import pytest

from rotator.services.health_check import local
from tests.support.stand import Stand


def test_a_full_disk_fails_only_a_strict_check(
    stand: Stand, monkeypatch: pytest.MonkeyPatch
) -> None:
    stand.call("run", "--once")
    assert stand.call("check", "--strict").exit_code == 0
    monkeypatch.setattr(local, "is_disk_full", lambda _: True)
    lenient, strict = stand.call("check"), stand.call("check", "--strict")
    assert (lenient.exit_code, strict.exit_code) == (0, 1)
    assert "is full" in strict.stdout
    assert "1 warning" in strict.stderr


def test_a_strict_offline_check_fails_on_a_warning_about_the_configuration(stand: Stand) -> None:
    assert stand.call("check", "--offline", "--strict").exit_code == 0
    stand.write(more='[policy.unused]\nevery = "30m"\n')
    lenient = stand.document("check", "--offline")
    assert any(check["warning"] for check in lenient["checks"])
    assert stand.document("check", "--offline", "--strict", code=1) == lenient
