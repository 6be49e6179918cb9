"""Finding, replacing and revoking the keys of a member who leaves."""

import csv
import re
import shlex
from datetime import timedelta

import pytest

from rotator.sandbox.faults import Fault, FaultKind
from tests.support.docs import guides
from tests.support.paths import ROOT
from tests.support.scenarios.customers import GROUP
from tests.support.scenarios.existing_keys import hash_of, import_rows, make_key, record_of, run

pytestmark = [pytest.mark.organization, pytest.mark.usefixtures("fixed_date", "advance_clock")]

LEAVER = "user_2abc"
CREATORS = {"billing": LEAVER, "search": "user_other"}


@pytest.fixture
def keys(stand):
    """Return the applications' first keys, by name."""
    stand.write(list(CREATORS))
    keys = {name: make_key(stand, 1, creator_user_id=CREATORS[name]) for name in CREATORS}
    for name, key in keys.items():
        stand.put(key, name)
    run(stand, "run", "--once")
    return keys


def request(stand, key):
    stand.times.advance(timedelta(minutes=10))
    stand.sandbox.account.complete(f"Bearer {key}", {})
    stand.times.advance(timedelta(minutes=10))


def test_the_checklist_leaves_the_member_no_working_key_and_fails_no_request(stand, keys):
    make_key(stand, 12.5, name="laptop", creator_user_id=LEAVER)
    rows = {
        row["name"]: row for row in csv.DictReader(stand.call("keys", "--csv").stdout.split("\n"))
    }
    assert (rows["laptop"]["creator"], rows["laptop"]["spent_total"]) == (LEAVER, "12.5")
    page = (ROOT / "docs/leaked-key.md").read_text()
    checklist = guides.section_of(page, "If a person with access to the secrets leaves")
    for line in re.findall(r"(?m)^ +(rotator .+)$", checklist):
        words = shlex.split(line)[1:]
        output = run(stand, *words, *["--yes"] * ("--creator" not in words))
        if "--creator" in words:
            assert ("laptop" in output, "search" in output) == (True, False)
        for name in CREATORS:
            request(stand, stand.value(name))
    run(stand, "rotate", "--all", "--yes")
    working = {key["creator_user_id"] for key in stand.issued().values() if not key["disabled"]}
    assert working == {None, "user_other"}
    assert run(stand, "history").count("(off-boarding)") == 5


@pytest.mark.parametrize(
    "command",
    [
        ("keys", "--creator"),
        ("rotate", "billing", "--drop-creator"),
        ("rotate", "billing", "--compromised", "--dry-run", "--drop-creator"),
    ],
)
def test_a_mistyped_id_is_refused(stand, keys, command):
    assert "no key has that creator" in run(stand, *command, "user_2abd", code=2)
    assert len(stand.issued()) == 2


@pytest.mark.parametrize("creator", [LEAVER, "user_2abd"])
def test_a_mistyped_id_is_reported_after_a_revocation(stand, keys, creator):
    output = run(stand, "rotate", "billing", "--compromised", "--drop-creator", creator)
    assert record_of(stand, keys["billing"])["disabled"]
    assert ("no key has that creator" in output) == (creator != LEAVER)


@pytest.mark.parametrize(
    ("flag", "status"), [("--yes", 400), ("--compromised", 400), ("--compromised", 500)]
)
def test_a_failed_listing_calls_no_id_mistyped(stand, keys, flag, status):
    path = "*/v1/keys" if status == 400 else "*/v1/workspaces"
    stand.sandbox.faults.add(
        Fault(kind=FaultKind.ERROR, method="GET", path=path, status=status, count=None)
    )
    output = run(stand, "rotate", "billing", flag, "--drop-creator", LEAVER)
    assert "no key has that creator" not in output
    assert record_of(stand, stand.value("billing"))["creator_user_id"] is None


@pytest.mark.parametrize("has_listing", [True, False])
def test_retiring_all_marks_the_use_of_each_old_key(stand, keys, has_listing):
    stand.times.advance(timedelta(hours=1))
    run(stand, "rotate", "--all", "--yes")
    request(stand, keys["billing"])
    if not has_listing:
        stand.sandbox.faults.add(
            Fault(kind=FaultKind.ERROR, path="*/v1/keys", status=400, count=None)
        )
    lines = stand.call("retire", "--all", "--yes").output.splitlines()
    marks = [line.rpartition("ago, ")[2] for line in lines if ", replaced " in line]
    if has_listing:
        assert (marks[0].startswith("USED since then"), marks[1]) == (True, "unused since then")
    else:
        assert marks == ["use since then unknown"] * 2
    assert all(record_of(stand, key)["disabled"] for key in keys.values())


def test_retiring_one_target_says_if_its_key_was_in_use(stand, keys):
    stand.times.advance(timedelta(hours=1))
    run(stand, "rotate", "--all", "--yes")
    request(stand, keys["billing"])
    assert "was used after its replacement" in run(stand, "retire", "billing")
    assert "was used" not in run(stand, "retire", "search")


def test_a_reason_is_masked_and_shortened_and_stops_no_revocation(stand, keys):
    key = keys["billing"]
    why = f"alert 7 (--compromised)\n\x1b[2J{key} {'x' * 9000}"
    assert stand.run("leaked", "--yes", "--why", why, given=key).returncode == 0
    assert record_of(stand, key)["disabled"]
    history = run(stand, "history")
    assert "(alert 7 (--compromised)" in history
    assert key[9:] not in stand.audit.read_text()
    assert ("x" * 400 in history, "x" * 500 in history, "\x1b" in history) == (True, False, False)


@pytest.mark.parametrize("namesake", ["key", "longer name", "target"])
def test_a_name_that_begins_a_hash_disables_nothing(stand, keys, namesake):
    other = make_key(stand, name="production")
    name = hash_of(other)[:4]
    if namesake == "target":
        stand.write([*CREATORS, name])
    else:
        make_key(stand, name=name if namesake == "key" else f"{name.upper()}-prod")
    assert "also begins the hash" in run(stand, "keys", "disable", name, "--yes", code=2)
    assert not any(key["disabled"] for key in stand.issued().values())


@pytest.mark.parametrize(("name", "count"), [("ci", 2), ("billing", 1)])
def test_an_ambiguous_name_disables_nothing(stand, keys, name, count):
    for _ in range(count):
        make_key(stand, name=name)
    assert "pass the hash" in run(stand, "keys", "disable", name, "--yes", code=2)
    assert not any(key["disabled"] for key in stand.issued().values())


def test_a_skipped_target_s_later_key_lacks_the_creator_too(stand, keys):
    run(stand, "hold", "billing", "--why", "release")
    run(stand, "rotate", "--all", "--yes", "--drop-creator", LEAVER)
    run(stand, "rotate", "billing")
    assert record_of(stand, stand.value("billing"))["creator_user_id"] is None


@pytest.mark.parametrize("flag", ["--yes", "--compromised"])
def test_a_failed_target_s_later_key_lacks_the_creator_too(stand, keys, advance_clock, flag):
    fault = Fault(kind=FaultKind.ERROR, method="POST", path="*/v1/keys", status=400, count=None)
    stand.sandbox.faults.add(fault)
    run(stand, "rotate", "billing", flag, "--drop-creator", LEAVER, "--timeout", "5s", code=1)
    stand.sandbox.faults.clear()
    run(stand, "rotate", "billing")
    assert stand.value("billing") != keys["billing"]
    assert record_of(stand, stand.value("billing"))["creator_user_id"] is None


@pytest.mark.parametrize("is_held", [False, True])
def test_a_creator_who_cannot_be_recorded_is_reported(stand, keys, advance_clock, is_held):
    if is_held:
        run(stand, "hold", "billing", "--why", "release")
    stand.sandbox.faults.add(
        Fault(kind=FaultKind.ERROR, method="POST", path="*/targets/billing", status=403, count=None)
    )
    output = run(stand, "rotate", "--all", "--yes", "--drop-creator", LEAVER, code=1)
    assert ("Repeat --drop-creator" in output) is not is_held


def test_a_customer_who_is_resumed_after_the_checklist_gets_no_key_of_the_member(stand):
    stand.write([], more=GROUP)
    import_rows(stand, f"acme,{make_key(stand, 1, creator_user_id=LEAVER, limit=20)},,active,")
    run(stand, "customer", "suspend", "acme")
    run(stand, "rotate", "customers/acme", "--compromised", "--drop-creator", LEAVER)
    run(stand, "customer", "resume", "acme")
    working = [key["creator_user_id"] for key in stand.issued().values() if not key["disabled"]]
    assert working == [None]
