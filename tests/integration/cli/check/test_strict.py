"""`check --strict` fails on warnings."""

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


@pytest.mark.parametrize(("grace", "is_mentioned"), [("", True), ('grace = "1d"', False)])
def test_a_shorter_default_grace_period_is_mentioned_but_is_no_warning(
    stand: Stand, grace: str, is_mentioned: bool
) -> None:
    stand.write(
        policy='every = "30d"\ngrace = "4d"', more=f'[policy.weekly]\nevery = "7d"\n{grace}\n'
    )
    result = stand.call("check", "--offline", "--strict")
    assert result.exit_code == 0
    assert ('grace = "4d"' in " ".join(result.stdout.split())) is is_mentioned


@pytest.mark.parametrize(
    ("cron", "is_mentioned"),
    [
        ("1 0 1-7 * 6", True),
        ("1 0 L * mon-fri", True),
        ("1 0 * * SAT#1", False),
        ("1 0 1 * *", False),
        ("1 0 */2 * 6", False),
        ("1 0 1 * */2", False),
        ("@monthly", False),
    ],
)
def test_a_cron_whose_day_fields_are_alternatives_is_mentioned_but_is_no_warning(
    stand: Stand, cron: str, is_mentioned: bool
) -> None:
    stand.write(policy=f'cron = "{cron}"')
    result = stand.call("check", "--offline", "--strict")
    assert result.exit_code == 0
    notes = [line for line in result.stdout.splitlines() if line.startswith("note")]
    assert any("cron" in note and "`SAT#1`" in note for note in notes) is is_mentioned
    assert stand.config().schedule_notes == (), "a run would repeat it in every email from cron"
