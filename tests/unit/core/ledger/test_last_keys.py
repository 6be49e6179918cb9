"""The record of a revoked last key applies to that key only."""

from copy import replace

import pytest

from rotator.core.ledger.last_keys import (
    RetireLastKey,
    RevokedLastKey,
    find_deleted_last_key,
    is_still_revoked,
)
from tests.support.samples.builders import NOW, A, B, issued, ledger, retiring

REVOKED = RevokedLastKey(A, NOW).store(ledger())


@pytest.mark.parametrize(
    ("stored", "key_hash", "key", "expected"),
    [
        (REVOKED, A, None, True),
        (REVOKED, A, issued(disabled=True), True),
        (REVOKED, A, issued(), False),
        (REVOKED, B, None, False),
        (ledger(), A, None, False),
    ],
    ids=["deleted", "disabled", "enabled again", "another key", "never revoked"],
)
def test_only_the_recorded_key_is_still_revoked(stored, key_hash, key, expected):
    assert is_still_revoked(stored, key_hash, key) is expected


def test_no_other_deleted_key_is_taken_for_the_last_one():
    after = {"served": None, "deleted": (retiring(B), retiring(A))}
    assert find_deleted_last_key(replace(REVOKED, **after)) == retiring(A)
    assert find_deleted_last_key(ledger(**after)) is None


def test_retiring_the_last_key_again_changes_nothing():
    once = RetireLastKey(NOW).apply(REVOKED)
    assert (once.served, [key.disabled_at for key in once.retiring]) == (None, [NOW])
    assert RetireLastKey(NOW).apply(once) == once
