"""``rotator init --monitor`` writes a configuration that is healthy without a target."""

import socket
from functools import partial

import pytest

from rotator.config import load
from rotator.config.schema import HttpConfig
from rotator.sandbox.server import Sandbox
from tests.integration.cli.init.newcomer import Newcomer


@pytest.fixture
def newcomer(tmp_path):
    with Sandbox(seed=7) as sandbox:
        newcomer = Newcomer(tmp_path, sandbox)
        newcomer.environment |= {"XDG_DATA_HOME": None, "XDG_CONFIG_HOME": None}
        yield newcomer


@pytest.mark.parametrize("has_vault", [False, True])
def test_monitoring_needs_no_edit_and_changes_no_key(newcomer, has_vault) -> None:
    if not has_vault:
        newcomer.environment["VAULT_ADDR"] = None
    newcomer.sandbox.vault.write("apps/chat", {"OPENROUTER_API_KEY": newcomer.make_key()})
    result = newcomer.call("--monitor")
    assert result.exit_code == 0, result.output
    config = load(newcomer.file)
    assert f"http://127.0.0.1:{config.http.listen.port}" in result.stdout
    assert (config.targets, config.warnings, config.http.listen.host) == ((), (), "127.0.0.1")
    assert config.openrouter.warn_unmanaged_keys
    assert config.openrouter.notify_at == (90, 100)
    assert (config.vault is not None) is has_vault
    assert (newcomer.folder / ".local/share/rotator").exists() is not has_vault
    for command in ("run --once", "status", "check", "spend"):
        result = newcomer.rotator(*command.split())
        assert result.exit_code == 0, result.output
    keys = [key for key in newcomer.sandbox.account.all_keys() if not key["management"]]
    assert [key["disabled"] for key in keys] == [False]

    again = newcomer.call("--monitor")
    assert (again.exit_code, "warn_unmanaged_keys" in again.stderr) == (2, True)
    newcomer.file.unlink()
    assert newcomer.call("--monitor").exit_code == 0
    assert load(newcomer.file).backend == config.backend  # so the recorded history continues


def test_the_vault_state_of_an_installation_with_targets_is_not_shared(newcomer) -> None:
    newcomer.call("--yes")
    newcomer.rotator("run", "--once")
    rotating = load(newcomer.file)
    newcomer.file = newcomer.folder / "monitor.toml"
    assert newcomer.call("--monitor").exit_code == 0
    assert load(newcomer.file).vault.state != rotating.vault.state
    assert newcomer.rotator("run", "--once").exit_code == 0


def test_an_embedded_store_with_targets_is_refused(newcomer) -> None:
    store = ("--store", str(newcomer.folder / "store"))
    newcomer.call(*store)
    newcomer.rotator("run", "--once")
    newcomer.file.unlink()
    result = newcomer.call("--monitor", *store)
    assert (result.exit_code, "has targets" in result.stderr) == (2, True)
    assert not newcomer.file.exists()


@pytest.mark.parametrize("words", [[".env"], ["--from", "secret/a"], ["--store", ""]])
def test_arguments_that_monitoring_cannot_use_are_refused(newcomer, words) -> None:
    assert newcomer.call("--monitor", *words).exit_code == 2
    assert not newcomer.file.exists()


def test_the_page_gets_another_port_if_the_default_is_in_use(newcomer, monkeypatch) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        default = partial(HttpConfig, listen=f"127.0.0.1:{port}")
        monkeypatch.setattr("rotator.services.init.monitor.HttpConfig", default)
        assert newcomer.call("--monitor").exit_code == 0
    assert load(newcomer.file).http.listen.port > port
