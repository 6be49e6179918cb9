"""`classify_key` agrees with the glossary's table of who owns a key."""

import re
from copy import replace

import pytest

from rotator.core.keys.marker import KeyMarker
from rotator.core.keys.model import IssuedKey
from rotator.core.keys.owner import classify_key
from tests.support.paths import ROOT

OURS, THEIRS = "a" * 16, "b" * 16
PLAIN = IssuedKey("0" * 64, "notebook", disabled=False)


def created(target, installation=OURS):
    return replace(PLAIN, name=str(KeyMarker("main", installation, target, "c" * 16)))


CASES = {
    "served by a target": [
        (PLAIN, {"serving": ["removed", "app"], "retiring": ["app"]}),
        (created("app", THEIRS), {"serving": ["app"]}),
    ],
    "being retired by such": [(created("removed"), {"serving": ["removed"], "retiring": ["app"]})],
    "being retired for": [
        (PLAIN, {"retiring": ["removed"]}),
        (created("removed"), {"retiring": ["removed"]}),
    ],
    "created by another": [(created("app", THEIRS), {}), (created("removed", THEIRS), {})],
    "created for a target": [(created("app"), {})],
    "kept by": [
        (PLAIN, {"serving": ["removed"]}),
        (PLAIN, {"former": ["removed"]}),
        (created("removed"), {}),
    ],
    "any other key": [(PLAIN, {})],
}
TABLE = re.findall(
    r"^\| (.+?) \| .+ \| `(\w+)` \| (yes|no) \|$",
    (ROOT / "docs/glossary.md").read_text(),
    re.MULTILINE,
)


@pytest.mark.parametrize(("beginning", "row"), list(zip(CASES, TABLE, strict=True)), ids=CASES)
def test_each_row_of_the_glossary_is_true(beginning, row):
    description, role, unmanaged = row
    assert description.startswith(beginning)
    for key, records in CASES[beginning]:
        owner = classify_key(key, OURS, "app".__eq__, **records)
        assert (owner.role, owner.is_unmanaged) == (role, unmanaged == "yes"), (key.name, records)
