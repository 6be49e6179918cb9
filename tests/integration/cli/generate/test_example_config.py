"""A copy of the example configuration works once its addresses and secrets are filled in."""

import os
import re
import subprocess
from datetime import timedelta

import pytest

from rotator.config import load
from tests.support.command_line import run_cli
from tests.support.paths import ROOT
from tests.support.servers.vault_server import VaultServer


def test_init_agrees_with_the_example_after_its_vault_command(stand, vault_binary):
    example = ROOT / "config.example.toml"
    (command,) = re.findall(r"`vault (.+?)`", example.read_text())
    file = stand.folder / "config.toml"
    with VaultServer(vault_binary) as vault:  # A new engine would affect a shared server's tests.
        env = {
            "VAULT_ADDR": vault.address,
            "VAULT_TOKEN": vault.root_token,
            "OPENROUTER_MANAGEMENT_KEY": stand.sandbox.management_key,
        }
        subprocess.run([vault_binary, *command.split()], env={**os.environ, **env}, check=True)
        options = ("--yes", "--base-url", stand.sandbox.openrouter_url)
        result = run_cli("--config", file, "init", *options, "secret/apps/billing", env=env)
    assert result.exit_code == 0, result.output
    for config in map(load, (file, example)):
        assert config.vault.state == f"rotator/{config.instance}"
    assert load(file).targets[0].policy == load(example).targets[0].policy


@pytest.mark.usefixtures("fixed_date", "instant_sleep")
def test_a_copy_with_short_periods_takes_an_existing_key_to_its_deletion(stand, monkeypatch):
    monkeypatch.setenv("HOME", str(stand.folder))
    text = stand.call("generate", "config").stdout
    for sample, value in {
        "https://openrouter.ai/api/v1": stand.sandbox.openrouter_url,
        "https://vault.example.com:8200": stand.sandbox.vault_url,
        'file = "/run/secrets/management-key"': 'env = "STAND_MANAGEMENT_KEY"',
        'file = "/run/secrets/vault-token"': 'env = "STAND_VAULT_TOKEN"',
        'every = "30d"': 'every = "1m"',
        '"rotator/prod"': '"secret/rotator"',  # the simulated Vault has only one engine
        'grace = "4d"': 'grace = "10s"',
    }.items():
        assert sample in text
        text = text.replace(sample, value)
    stand.path.write_text(text)
    stand.put(stand.make_key(), "billing")
    old = stand.served("billing")

    def run_after(**duration):
        stand.times.advance(timedelta(**duration))
        result = stand.call("run", "--once")
        assert result.exit_code == 0, result.output

    assert stand.call("check").exit_code == 0
    run_after(seconds=0)
    run_after(seconds=65)
    assert stand.served("billing") != old
    for hours in (2, 2, 73):
        run_after(hours=hours)
    assert stand.issued()[old]["deleted"]
    assert stand.call("audit", "verify").exit_code == 0
