"""A plan's new price reaches its customers, and release 2 beside it follows within one key listing."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.e2e.new_prices import Wanted, new_prices


@pytest.mark.full
def test_a_new_price_reaches_every_key_and_release_2_follows_it(
    vault_binary: Path, tmp_path: Path, released: Callable[[int], Path]
) -> None:
    wanted = Wanted(40, writes_per_minute=6000, heartbeat="1s", watch="2s", patience=60)
    problems = new_prices(wanted, vault_binary, released(2), tmp_path, print)
    assert not problems, "\n".join(problems)
