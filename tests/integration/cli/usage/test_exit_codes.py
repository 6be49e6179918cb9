"""The exit codes: 0 success, 1 failure, 2 usage error, 3 needs attention."""

import socket
import sys
from collections.abc import Callable
from datetime import UTC, datetime, timedelta

import pytest
import requests
from requests.adapters import HTTPAdapter

from rotator.cli import main
from tests.support.notifications import Receiver
from tests.support.stand import BLOCKING, DUE, Stand, eventually

Arrange = Callable[[Stand], None]


def nothing(stand: Stand) -> None:
    """A fresh account and a fresh Vault."""


def served(stand: Stand) -> None:
    result = stand.call("run", "--once")
    assert result.exit_code == 0, result.output


def held(stand: Stand) -> None:
    served(stand)
    assert stand.call("hold", "billing-api", "--why", "lunch").exit_code == 0


def foreign(stand: Stand) -> None:
    stand.put("not-a-key-of-this-account")
    assert stand.call("run", "--once").exit_code == 3


def blocked(stand: Stand) -> None:
    """The old key is older than OpenRouter's record of last uses, so nothing proves it idle."""
    stand.write(policy=BLOCKING)
    stand.times.shift = datetime(2025, 6, 1, tzinfo=UTC) - stand.times()
    stand.put(stand.make_key())
    stand.times.shift = timedelta()
    stand.call("run", "--once")  # adopts the key
    assert stand.call("rotate", "billing-api").exit_code == 0
    eventually(lambda: stand.call("run", "--once").exit_code == 3, "the old key is blocked")
    # A run learns the exact time from its writes, but a read gives Vault's time in whole seconds.
    stand.times.advance(timedelta(seconds=1))


def overdue(stand: Stand) -> None:
    """An adopted key that is older than `max_age`, in a target that is on hold."""
    stand.times.shift = -timedelta(days=50)
    stand.put(stand.make_key())
    stand.times.shift = timedelta()
    stand.write(policy='every = "60d"\nmax_age = "90d"\ngrace = "1d"')
    served(stand)
    assert stand.call("hold", "billing-api", "--why", "lunch").exit_code == 0
    stand.write(policy='every = "30d"\nmax_age = "40d"\ngrace = "1d"')


def refused_management_key(stand: Stand) -> None:
    stand.environment["STAND_MANAGEMENT_KEY"] = "sk-or-mgmt-wrong"


def refused_while_due(stand: Stand) -> None:
    served(stand)
    stand.write(policy=DUE)
    eventually(lambda: '"due"' in stand.call("status", "--json").stdout, "the target is due")
    refused_management_key(stand)


def another_account(stand: Stand) -> None:
    """None of the served keys is in the account of the management key."""
    served(stand)
    stand.sandbox.account.set_deleted(stand.served())


def disabled_in_the_console(stand: Stand) -> None:
    served(stand)
    stand.sandbox.account.set_disabled(stand.served(), disabled=True)


def sealed(stand: Stand) -> None:
    stand.sandbox.vault.sealed = True


def broken_file(stand: Stand) -> None:
    stand.path.write_text("instance = 3\n")


def missing_reference(stand: Stand) -> None:
    stand.write(management_key='{ env = "NOT_SET" }')


TABLE: list[tuple[Arrange, str, int]] = [
    (nothing, "status", 0),
    (nothing, "plan", 0),
    (nothing, "run --once", 0),
    (nothing, "rotate billing-api", 0),
    (nothing, "rotate --all", 0),
    (nothing, "hold billing-api --why x", 0),
    (nothing, "retire billing-api", 0),
    (nothing, "rollback billing-api", 1),
    (nothing, "check", 0),
    (nothing, "check --offline", 0),
    (nothing, "completion bash", 0),
    (nothing, "--version", 0),
    (nothing, "--help", 0),
    (served, "status", 0),
    (served, "plan", 0),
    (served, "run --once", 0),
    (served, "hold billing-api --why x", 0),
    (served, "release billing-api", 0),
    (served, "retire billing-api", 0),
    (served, "rollback billing-api", 1),
    (held, "status", 0),
    (held, "plan", 0),
    (held, "run --once", 0),
    (held, "rotate --all", 0),
    (held, "rotate billing-api", 0),
    (foreign, "status", 3),
    (foreign, "check", 3),
    (foreign, "plan", 3),
    (foreign, "run --once", 3),
    (foreign, "rotate billing-api", 3),
    (foreign, "rotate --all", 3),
    (foreign, "rotate billing-api --overwrite-foreign", 0),
    (blocked, "status", 3),
    (blocked, "plan", 3),
    (blocked, "run --once", 3),
    (foreign, "rollback billing-api", 3),
    (blocked, "rollback billing-api", 0),
    (blocked, "retire billing-api", 0),
    (overdue, "status", 3),
    (refused_management_key, "run --once", 3),
    (refused_management_key, "rotate billing-api", 3),
    (refused_management_key, "check", 3),
    (refused_management_key, "status", 3),
    (refused_while_due, "plan", 3),
    (another_account, "check", 3),
    (another_account, "status", 3),
    (disabled_in_the_console, "check", 3),
    (disabled_in_the_console, "status", 3),
    (disabled_in_the_console, "status billing-api", 3),
    (disabled_in_the_console, "plan", 3),
    (disabled_in_the_console, "run --once", 3),
    (disabled_in_the_console, "rotate billing-api", 0),
    (sealed, "status", 1),
    (sealed, "plan", 1),
    (sealed, "run --once", 1),
    (sealed, "rotate billing-api --timeout 1s", 1),
    (sealed, "rollback billing-api --timeout 1s", 1),
    (sealed, "check", 1),
    (broken_file, "status", 2),
    (broken_file, "run", 2),
    (broken_file, "check --offline", 2),
    (missing_reference, "rotate billing-api", 2),
    (missing_reference, "status", 3),
    (missing_reference, "check", 1),
    (nothing, "rotate", 2),
    (nothing, "rotate billing-api --all", 2),
    (nothing, "rotate nobody", 2),
    (nothing, "rollback", 2),
    (nothing, "rollback nobody", 2),
    (served, "rollback billing-api 0123456789abcdef", 2),
    (nothing, "rotate billing-api --timeout soon", 2),
    (nothing, "hold billing-api", 2),
    (nothing, "run --json", 2),
    (nothing, "frobnicate", 2),
    (nothing, "audit verify /nowhere", 2),
]


@pytest.mark.parametrize(
    ("arrange", "words", "code"),
    TABLE,
    ids=[f"{arrange.__name__}: {words}" for arrange, words, _ in TABLE],
)
def test_each_outcome_has_its_documented_exit_code(
    stand: Stand, arrange: Arrange, words: str, code: int
) -> None:
    arrange(stand)
    result = stand.call(*words.split())
    assert result.exit_code == code, result.output
    assert result.exception is None or isinstance(result.exception, SystemExit)
    assert "Traceback" not in result.output


def test_configuration_errors_are_printed_one_per_line(stand: Stand) -> None:
    stand.path.write_text('instance = 3\n[openrouter]\nbase_url = "ftp://x"\n')
    result = stand.run("status")
    lines = result.stderr.splitlines()
    assert result.returncode == 2
    assert len(lines) >= 3
    assert all(line.startswith("rotator: ") for line in lines)
    assert any("rotator.toml:1" in line for line in lines)


def test_a_target_that_becomes_due_does_not_need_attention(stand: Stand) -> None:
    served(stand)
    stand.write(policy=DUE)
    assert eventually(lambda: " now " in stand.call("status").stdout, "the target is due")
    assert stand.call("status").exit_code == 0


def test_a_listen_address_in_use_exits_with_code_1_so_that_systemd_retries(
    stand: Stand,
) -> None:
    with socket.socket() as busy:
        busy.bind(("127.0.0.1", 0))
        busy.listen()
        stand.write(more=f'[http]\nlisten = "127.0.0.1:{busy.getsockname()[1]}"\n')
        result = stand.run("run")
    assert result.returncode == 1, result.stderr
    assert "cannot listen on 127.0.0.1:" in result.stderr


def test_check_says_how_to_enable_the_kv_engine_for_the_state(stand: Stand) -> None:
    text = stand.write().read_text()
    stand.path.write_text(text.replace('"secret/rotator"', '"rotator/prod"'))
    checked = stand.call("check")
    assert checked.exit_code == 1
    assert "`vault secrets enable -path=rotator -version=2 kv`" in checked.stdout


def test_check_says_how_to_enable_the_kv_engine_for_a_secret(stand: Stand) -> None:
    text = stand.write().read_text()
    stand.path.write_text(text.replace('"secret/apps/', '"kv/apps/'))
    checked = stand.call("check")
    assert checked.exit_code == 1
    assert "`vault secrets enable -path=kv -version=2 kv`" in checked.stdout


def test_check_finds_an_unreachable_destination_without_sending_a_notification(
    stand: Stand,
) -> None:
    receiver = Receiver()
    stand.environment["RECEIVER"] = receiver.url
    stand.write(more='[notify]\nto = [{ env = "RECEIVER" }]\n')
    checked = stand.call("check")
    assert checked.exit_code == 0, checked.output
    assert "`rotator notify test` sends a test notification" in checked.stdout
    assert receiver.messages == []
    with requests.Session() as vault:  # hvac uses such a session too.
        assert type(vault.get_adapter("http://")) is HTTPAdapter
    receiver.server.shutdown()
    receiver.server.server_close()
    for wrong, why in ((receiver.url, "cannot be reached: "), ("nowhere", "is not an apprise URL")):
        stand.environment["RECEIVER"] = wrong
        checked = stand.call("check")
        assert checked.exit_code == 1
        assert f"FAIL  notify: destination 1 {why}" in checked.stdout
        assert "secret-token" not in checked.output


def test_check_says_how_to_overwrite_a_foreign_value(stand: Stand) -> None:
    stand.write(["billing-api", "foreign"])
    stand.put("not of this account", "foreign")
    stand.call("run", "--once")
    assert "`rotator rotate foreign --overwrite-foreign`" in stand.call("check").stdout


def test_on_windows_one_sentence_says_what_to_use(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "resource", None)  # the first module that Windows lacks
    with pytest.raises(SystemExit, match=r"Linux or macOS\. On Windows, .*WSL"):
        main()
