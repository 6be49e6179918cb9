"""The previous release runs on a roster with reported leaks, and preserves them."""

import pytest

from tests.compatibility.history import PREVIOUS
from tests.support.releases.stages import Program
from tests.support.scenarios.customers import GROUP, key_of, patch
from tests.support.scenarios.existing_keys import run

pytestmark = pytest.mark.slow


def test_the_previous_release_preserves_an_accepted_report(stand, released):
    stand.write([], more=GROUP)
    patch(stand, acme={})
    run(stand, "run", "--once")
    leaked = key_of(stand, "acme")["hash"]
    patch(stand, acme={"leaked": leaked})
    run(stand, "run", "--once")
    replacement = key_of(stand, "acme")["hash"]

    def read_entry():
        secrets = stand.sandbox.vault
        documents = (secrets.read(path)["data"] for path in secrets.secrets)
        (entry,) = (document["members"]["acme"] for document in documents if "members" in document)
        return entry

    report = read_entry()["leaked"]
    patch(stand, acme={"limit": 30})
    previous = Program(stand, released(PREVIOUS))
    for command in ("run --once", "status", "audit verify"):
        previous.do(command)
    assert (read_entry()["limit"], read_entry()["leaked"]) == (30, report)

    run(stand, "run", "--once")
    assert key_of(stand, "acme")["hash"] == replacement != leaked
    assert stand.issued()[leaked]["disabled"]
