"""Sample files that point rotator at a sandbox: a configuration and an application's ``.env``."""

from __future__ import annotations

import json
from itertools import count
from pathlib import Path

from rotator.sandbox.server import Sandbox

CONFIG_FILE_NAME = "config.toml"
AUDIT_FILE_NAME = "audit.jsonl"

_CONNECTION_TEMPLATE = """\
instance = "sandbox"

[openrouter]
base_url = {openrouter}
management_key = {{ file = {management_key} }}
writes_per_minute = 600
timeout = "1500ms"

[vault]
address = {vault}
auth = {{ method = "token", token = {{ file = {vault_token} }} }}
state = "secret/rotator"
timeout = "1500ms"

[audit]
path = {audit}
"""

USER_SETTINGS_MARKER = "\n# From here on, this file stays as it is when the sandbox starts again.\n"
"""Separates the generated part of the configuration from the part that the user may edit.

Existing files are split at this exact text, so changing it would discard the user's edits.
"""
SETTINGS = """
[daemon]
heartbeat = "1s"
adopt_over = "0s"

[policy.standard]
every = "1m"
min_age = "1s"
grace = "10s"
drain = { quiet_for = "5s", deadline = "30s", then = "disable", evidence = "usage" }
quarantine = "10s"

[[target]]
name = "billing-api"
secret = "secret/apps/billing"
field = "OPENROUTER_API_KEY"

[[group]]
name = "customers"
members = "secret/customers"
secret = "secret/customer-keys/{member}"
key = { limit = 5.0, limit_reset = "monthly" }
max_limit = 500.0

[group.plan.free]
limit = 2.0

[group.plan.pro]
limit = 50.0
"""


def write_config(sandbox: Sandbox, folder: Path, settings: str) -> Path:
    """Write a configuration file and the two secret files that it refers to.

    Args:
        sandbox: the services that rotator should use.
        folder: the directory for these files and for the audit trail.
        settings: the rest of the configuration as TOML, such as targets and policies.

    Returns:
        The path of the configuration file.
    """
    secrets = {"management-key": sandbox.management_key, "vault-token": sandbox.vault_token}
    for name, secret in secrets.items():
        file = folder / name
        file.touch(mode=0o600)
        file.write_text(secret, encoding="utf-8")
    values = {
        "openrouter": sandbox.openrouter_url,
        "vault": sandbox.vault_url,
        "management_key": str(folder / "management-key"),
        "vault_token": str(folder / "vault-token"),
        "audit": str(folder / AUDIT_FILE_NAME),
    }
    # A JSON string is also a valid TOML string.
    quoted = {name: json.dumps(value, ensure_ascii=False) for name, value in values.items()}
    config = folder / CONFIG_FILE_NAME
    config.write_text(_CONNECTION_TEMPLATE.format(**quoted) + settings, encoding="utf-8")
    return config


def write_sample_config(sandbox: Sandbox, folder: Path) -> Path:
    """Write a configuration for the simulated Vault, and return the file's path.

    The user's settings in an earlier configuration are kept.
    """
    folder.mkdir(exist_ok=True)
    previous = folder / CONFIG_FILE_NAME
    previous_text = previous.read_text("utf-8") if previous.exists() else ""
    user_settings = previous_text.partition(USER_SETTINGS_MARKER)[2]
    return write_config(sandbox, folder, USER_SETTINGS_MARKER + (user_settings or SETTINGS))


def write_sample_env_file(sandbox: Sandbox, folder: Path) -> Path:
    """Create a key, write it to a ``.env`` file below `folder`, and return the file's path.

    A subdirectory in which the user has already run ``rotator init`` is left alone, because its
    configuration and store refer to the keys of an earlier sandbox.
    """
    candidates = (folder / ("app" if number == 1 else f"app-{number}") for number in count(1))
    directory = next(path for path in candidates if not (path / CONFIG_FILE_NAME).exists())
    directory.mkdir(exist_ok=True)
    created = sandbox.account.create_key(f"Bearer {sandbox.management_key}", {"name": "chatbot"})
    env_file = directory / "chatbot.env"
    env_file.touch(mode=0o600)
    env_file.write_text(
        "# The settings of a sample application. The key works only in this sandbox.\n"
        f"OPENROUTER_BASE_URL={sandbox.openrouter_url}\n"
        f"OPENROUTER_API_KEY={created['key']}\n",
        encoding="utf-8",
    )
    return env_file
