"""The demo's targets, each with a manually created key and an application that uses the key."""

from pathlib import Path

from rotator.sandbox.consumers import ConsumerFleet, ConsumerTarget
from rotator.sandbox.openrouter import key_hash
from rotator.sandbox.server import Sandbox
from rotator.sandbox.vault import VaultError

TARGET_NAMES = ("support-bot", "chat-frontend", "billing-api", "evals")
"""The target names, in the order of their rotation. A target's jitter derives from its name."""

KEY_CACHE_SECONDS = 0.8
"""The seconds for which an application caches its key. This is shorter than the grace period."""

PATIENCE_SECONDS = 60
"""The timeout of an application's request and of the daemon's shutdown, ample for a busy machine."""

_FIELD = "OPENROUTER_API_KEY"

_ROTATION_INTERVAL = 'every = "5s"'

SETTINGS = f"""
[daemon]
heartbeat = "500ms"
resync = "10s"
claim_timeout = "6s"
shutdown_grace = "{PATIENCE_SECONDS}s"

[policy.seconds]
{_ROTATION_INTERVAL}
jitter = "2s"
min_age = "1s"
grace = "2s"
drain = {{ quiet_for = "1s", deadline = "30s" }}
quarantine = "2s"
""" + "".join(
    f"""
[[target]]
name = "{name}"
secret = "secret/apps/{name}"
field = "{_FIELD}"
policy = "seconds"
"""
    for name in TARGET_NAMES
)


def postpone_rotations(config: Path) -> None:
    """Change the configuration file so that no further rotation is due during the demo."""
    text = config.read_text(encoding="utf-8")
    config.write_text(text.replace(_ROTATION_INTERVAL, 'every = "15m"'), encoding="utf-8")


def create_initial_keys(sandbox: Sandbox) -> None:
    """Create a key for each target without rotator, and write the key to Vault."""
    for name in TARGET_NAMES:
        created = sandbox.account.create_key(
            f"Bearer {sandbox.management_key}", {"name": f"{name}, created manually"}
        )
        sandbox.vault.write(f"apps/{name}", {_FIELD: created["key"]})


def create_consumers(sandbox: Sandbox) -> ConsumerFleet:
    """Return a consumer for each target, not yet started, with read-only access to Vault."""
    sandbox.vault.add_policy("applications", {"secret/data/apps/*": {"read"}})
    return ConsumerFleet(
        [ConsumerTarget(name, "secret", f"apps/{name}", _FIELD) for name in TARGET_NAMES],
        openrouter_url=sandbox.openrouter_url,
        vault_url=sandbox.vault_url,
        vault_token=sandbox.vault.add_token(("applications",)),
        rate=40.0,
        cache_for=KEY_CACHE_SECONDS,
        timeout=PATIENCE_SECONDS,
    )


def served_hash(sandbox: Sandbox, name: str) -> str | None:
    """Return the hash of the key in a target's secret, or None if the secret has no key."""
    try:
        value = sandbox.vault.read(f"apps/{name}")["data"].get(_FIELD)
    except VaultError:
        return None
    return key_hash(value) if isinstance(value, str) else None
