"""A stale customer list is written back, after an earlier release has managed the group."""

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.releases.stages import Program
from tests.support.scenarios.customers import GROUP
from tests.support.stand import Stand

pytestmark = pytest.mark.full  # Later releases detect stale customer lists.

Released = Callable[[str], Path]

FIRST = {name: {"state": "active"} for name in ("acme", "beta", "gamma")}
CHANGES = ("suspend acme", "end beta")


def disabled_customers(stand: Stand) -> set[str]:
    """Return the customers whose keys are disabled."""
    return {key["name"].split("/")[-2] for key in stand.issued().values() if key["disabled"]}


@pytest.mark.parametrize("release", ["0.2.0", "0.3.0"])
def test_a_list_counts_as_stale_only_after_this_version_has_seen_two_changes(
    stand: Stand, released: Released, release: str
) -> None:
    stand.write([], more=GROUP)
    earlier, today, vault = Program(stand, released(release)), Program(stand), stand.sandbox.vault
    vault.write("customers", FIRST)
    earlier.do("run --once")
    for change in CHANGES:
        earlier.do(f"{earlier.customer_command} {change}")
    assert disabled_customers(stand) == {"acme", "beta"}
    vault.write("customers", FIRST)
    today.do("run --once")
    assert not disabled_customers(stand)
    for change in CHANGES:
        today.do(f"customer {change}")
    vault.write("customers", FIRST)
    assert "outdated copy" in today.run("run", "--once").stderr
    assert disabled_customers(stand) == {"acme", "beta"}
