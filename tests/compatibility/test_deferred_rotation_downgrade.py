"""The previous release must not enable a key whose replacement `rotate --all` has deferred."""

import pytest

from tests.compatibility.history import PREVIOUS
from tests.support.releases.stages import Program
from tests.support.scenarios.customers import GROUP
from tests.support.scenarios.existing_keys import run


def list_working(stand):
    return {name for name, key in stand.issued().items() if not key["disabled"]}


@pytest.fixture
def known(stand):
    """Return the key of a suspended customer, after an off-boarding."""
    stand.write([], more=GROUP)
    run(stand, "customer", "add", "acme")
    (known,) = list_working(stand)
    for command in ("customer suspend acme", "rotate --all --yes", "retire --all --yes"):
        run(stand, *command.split())
    return known


def test_the_previous_release_refuses_the_ledger_until_the_key_is_revoked(stand, known, released):
    previous = Program(stand, released(PREVIOUS))
    result = previous.run("customer", "resume", "acme", "--timeout", "5s")
    assert "newer" in result.stdout + result.stderr
    assert (result.returncode != 0, list_working(stand)) == (True, set())
    run(stand, "customer", "suspend", "acme")
    run(stand, "rotate", "customers/acme", "--compromised")
    previous.do("customer resume acme")
    assert len(list_working(stand) - {known}) == len(list_working(stand)) == 1


def test_the_previous_release_reads_everything_after_the_rotation(stand, known, released):
    run(stand, "customer", "resume", "acme")
    previous = Program(stand, released(PREVIOUS))
    for command in ("run --once", "history customers/acme", f"audit verify {stand.audit}"):
        previous.do(command)
    assert known not in list_working(stand)
