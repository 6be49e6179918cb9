"""Adopt and replace a key that has guardrail policies and tags."""

from tests.support.stand import Stand

TAGS = [{"key": "team", "value": "search"}, {"key": "production", "value": None}]

EMERGENCY = ("rotate", "app", "--compromised", "--yes")


def adopt(stand: Stand, **fields: object) -> str:
    """Serve a key that was created in the console as the target "app", and return its hash."""
    owner = f"Bearer {stand.sandbox.management_key}"
    response = stand.sandbox.account.create_key(owner, {"name": "console", **fields})
    stand.put(response["key"], "app")
    stand.write(["app"])
    return response["data"]["hash"]


def newest(stand: Stand) -> dict:
    """Return the only key that rotator created."""
    keys = stand.sandbox.account.list_keys(f"Bearer {stand.sandbox.management_key}", {})["data"]
    (key,) = (key for key in keys if key["name"].startswith("rotator/"))
    return key


def output(stand: Stand, *arguments: str, code: int = 0) -> str:
    result = stand.call(*arguments)
    assert result.exit_code == code, result.output
    return " ".join(result.output.split())
