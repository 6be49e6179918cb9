"""Prepare the account that `rotator selftest` runs against."""

from tests.support.stand import Stand


def add_key(stand: Stand, **fields) -> str:
    bearer = f"Bearer {stand.sandbox.management_key}"
    return stand.sandbox.account.create_key(bearer, {"name": "app", **fields})["data"]["hash"]
