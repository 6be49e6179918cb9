"""The sample files that ``rotator sandbox`` writes, with which a user can try rotator."""

from itertools import count
from pathlib import Path

from rotator.sandbox.config import CONFIG_FILE_NAME, write_config
from rotator.sandbox.server import Sandbox

USER_SETTINGS_MARKER = "\n# From here on, this file stays as it is when the sandbox starts again.\n"
"""Separates the generated part of the configuration from the part that the user may edit.

Existing files are split at this exact text, so changing it would discard the user's edits.
"""
SETTINGS = """
[daemon]
heartbeat = "1s"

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
policy = "standard"
key = { limit = 5.0, limit_reset = "monthly" }
max_limit = 500.0

[group.plan.free]
limit = 2.0

[group.plan.pro]
limit = 50.0
"""


def write_sample_config(sandbox: Sandbox, folder: Path) -> Path:
    """Write a configuration for the simulated Vault, and return the file's path.

    The user's settings in an earlier configuration are kept.
    """
    folder.mkdir(exist_ok=True)
    previous = folder / CONFIG_FILE_NAME
    previous_text = previous.read_text("utf-8") if previous.exists() else ""
    user_settings = previous_text.partition(USER_SETTINGS_MARKER)[2]
    return write_config(sandbox, folder, USER_SETTINGS_MARKER + (user_settings or SETTINGS))


def create_trial_directory(folder: Path, name: str) -> Path:
    """Return a subdirectory without a configuration, such as ``app`` or ``app-2``.

    An existing configuration is left alone, because it refers to the keys of an earlier sandbox.
    """
    candidates = (folder / (name if number == 1 else f"{name}-{number}") for number in count(1))
    directory = next(path for path in candidates if not (path / CONFIG_FILE_NAME).exists())
    directory.mkdir(exist_ok=True)
    return directory


def write_sample_env_file(sandbox: Sandbox, folder: Path) -> Path:
    """Create a key, write it to a ``.env`` file below `folder`, and return the file's path."""
    directory = create_trial_directory(folder, "app")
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
