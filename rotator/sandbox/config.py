"""Writes a rotator configuration that points at a sandbox."""

import json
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
