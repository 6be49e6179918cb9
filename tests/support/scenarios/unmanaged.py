"""Keys that were created in OpenRouter's console, and the setting that monitors them."""

from tests.support.stand import Stand


def make_key(stand: Stand, name: str, **settings: object) -> str:
    """Create a key outside rotator, and return its hash."""
    bearer = f"Bearer {stand.sandbox.management_key}"
    return stand.sandbox.account.create_key(bearer, {"name": name, **settings})["data"]["hash"]


def monitor_unmanaged_keys(stand: Stand) -> None:
    table = "[openrouter]\n"
    text = stand.path.read_text()
    stand.path.write_text(text.replace(table, f"{table}warn_unmanaged_keys = true\n"))
