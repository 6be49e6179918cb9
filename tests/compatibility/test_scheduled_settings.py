"""Scheduled customer settings while release 2 or 3, which do not support them, runs too."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.compatibility.stages import Program
from tests.support.customers import GROUP
from tests.support.stand import Stand

pytestmark = pytest.mark.full  # Later releases support scheduled settings.

TRIAL = {"state": "active until 2099-01-15 then ended"}


@pytest.mark.parametrize("release", [2, 3])
def test_an_earlier_release_keeps_scheduled_settings_and_gives_new_customers_with_one_no_key(
    stand: Stand, released: Callable[[int], Path], release: int
) -> None:
    stand.write([], more=GROUP)
    earlier, today, vault = Program(stand, released(release)), Program(stand), stand.sandbox.vault
    vault.write("customers", {"acme": TRIAL})
    today.do("run --once")
    vault.write("customers", {"acme": TRIAL, "beta": TRIAL, "gamma": {"state": "active"}})
    earlier.run("run", "--once")
    assert {key["name"].split("/")[-2] for key in stand.issued().values()} == {"acme", "gamma"}
    today.do("run --once")
    members = stand.document("member", "list")["members"]
    assert [customer["name"] for customer in members if customer["next"]] == ["acme", "beta"]
