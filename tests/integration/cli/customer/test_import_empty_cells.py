"""An empty cell is refused where it may mean something other than "unchanged"."""

import re
import shlex

import pytest

from tests.support.scenarios.customers import GROUP
from tests.support.scenarios.existing_keys import run
from tests.support.stand import Stand

IMPORT = ("customer", "import", "-")


@pytest.fixture
def shop(stand: Stand) -> Stand:
    stand.write([], more=GROUP)
    return stand


def states(stand: Stand) -> dict[str, str]:
    members = stand.document("customer", "list")["members"]
    return {member["name"]: member["state"] for member in members}


@pytest.mark.parametrize("row", ["beta,", "beta"])
def test_an_empty_cell_in_a_column_that_is_mapped_to_state_is_refused(shop, row):
    command = (*IMPORT, "--map-column", "Subscription=state")
    output = run(shop, *command, stdin=f"member,Subscription\nacme,active\n{row}\n", code=2)
    assert "standard input:3: the cell for state is empty" in output
    assert states(shop) == {}
    run(shop, *command, stdin="member,Subscription\nacme,active\nbeta,ended\n")
    assert states(shop) == {"acme": "active", "beta": "ended"}


@pytest.mark.parametrize("options", [(), ("--map-column", "State=state")])
def test_an_empty_cell_in_a_column_titled_state_leaves_the_state_unchanged(shop, options):
    run(shop, *IMPORT, stdin="member,state\nacme,suspended\n")
    run(shop, *IMPORT, *options, stdin="member,State\nacme,\nbeta,\n")
    assert states(shop) == {"acme": "suspended", "beta": "active"}


def test_the_error_for_an_empty_id_names_an_option_that_skips_those_rows(shop):
    text = "name,member,limit\nPoints Possible,,n/a\nAda,ada,5\nTest Student,,5\n"
    output = run(shop, *IMPORT, stdin=text, code=2)
    (option,) = re.findall("`(--ignore-row .*?)`", output)
    assert option == "--ignore-row ''"
    assert "ignored lines: 2, 4" in run(shop, *IMPORT, *shlex.split(option), stdin=text)
    assert states(shop) == {"ada": "active"}
