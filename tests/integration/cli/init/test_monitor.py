"""``rotator init --monitor`` writes a configuration that is healthy without a target."""

from __future__ import annotations

import pytest

from rotator.config import load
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
    assert "http://127.0.0.1:9464" in result.stdout
    config = load(newcomer.file)
    assert (config.targets, config.warnings, config.http.listen.host) == ((), (), "127.0.0.1")
    assert config.openrouter.warn_unmanaged_keys
    assert (config.vault is not None) is has_vault
    assert (newcomer.folder / ".local/share/rotator").exists() is not has_vault
    for command in ("run --once", "status", "check", "spend"):
        result = newcomer.rotator(*command.split())
        assert result.exit_code == 0, result.output
    keys = [key for key in newcomer.sandbox.account.all_keys() if not key["management"]]
    assert [key["disabled"] for key in keys] == [False]

    again = newcomer.call("--monitor")
    assert (again.exit_code, "warn_unmanaged_keys" in again.stderr) == (2, True)
    text = newcomer.file.read_text()
    newcomer.file.unlink()
    assert newcomer.call("--monitor").exit_code == 0
    assert newcomer.file.read_text() == text  # so the recorded history continues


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
