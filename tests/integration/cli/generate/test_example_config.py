"""A copy of the example configuration works once its addresses and secrets are filled in."""

from __future__ import annotations

from datetime import timedelta

import pytest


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
        'grace = "24h"': 'grace = "10s"',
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
