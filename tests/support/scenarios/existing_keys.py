"""A business whose customers had keys before rotator, and the import that takes them over."""

import hashlib
import re

from tests.support.stand import Stand

IMPORT = ("customer", "import", "--key-column", "api_key")


def hash_of(key: str) -> str:
    return hashlib.sha256(key.encode()).hexdigest()


def make_key(stand: Stand, spent: float = 0.0, **settings) -> str:
    """Create a key outside rotator, by default with $500 a month, and return its plaintext."""
    account = stand.sandbox.account
    account.total_credits = 1e6
    body = {"name": "tenant", "limit": 500, "limit_reset": "monthly"} | settings
    key = account.create_key(f"Bearer {stand.sandbox.management_key}", body)["key"]
    if spent:
        account.spend(hash_of(key), spent)
    return key


def record_of(stand: Stand, key: str) -> dict:
    return stand.issued()[hash_of(key)]


def run(stand: Stand, *arguments: str, code: int | None = 0, stdin: str | None = None) -> str:
    """Run a command, check that it prints no part of a key, and return its output on one line."""
    result = stand.call(*arguments, stdin=stdin)
    assert code in (None, result.exit_code), (result.output, result.exception)
    assert not re.search(r"sk-or-v1-\w{8}", result.output)
    return " ".join(result.output.split())


def import_rows(stand: Stand, *rows: str, options=(), code: int = 0) -> str:
    """Import rows of the form ``ID,KEY,PLAN,STATE,LIMIT``, and return the output."""
    text = "\n".join(["member,api_key,plan,state,limit", *rows])
    return run(stand, *IMPORT, "-", *options, code=code, stdin=text)
