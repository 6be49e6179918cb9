"""`rotator history`, from the audit trail or, without one, from the ledgers."""

import re
import signal
from datetime import datetime, timedelta
from typing import Any

import pytest

from rotator.sandbox.faults import Fault, FaultKind
from tests.support.stand import Stand, eventually

GROUP = """
[[group]]
name = "customers"
members = "secret/customers"
secret = "secret/apps/customers/{member}"
policy = "standard"
"""


def history_sentences(stand: Stand, *words: str) -> list[str]:
    """Run `history` as a subprocess, and return its lines without their timestamps."""
    result = stand.run("history", *words)
    assert result.returncode == 0, result.stderr
    return [re.sub(r"^[ \d]\d \w{3} \d\d:\d\d  ", "", line) for line in result.stdout.splitlines()]


@pytest.fixture
def rotated(stand: Stand) -> Stand:
    """Two targets, one of which was rotated, held and released."""
    stand.write(["billing-api", "search"])
    for words in (
        ("run", "--once"),
        ("rotate", "billing-api"),
        ("hold", "billing-api", "--why", "migration"),
        ("release", "billing-api"),
    ):
        assert stand.call(*words).exit_code == 0
    return stand


def test_history_lists_actions_with_their_operators_and_served_keys(stand: Stand) -> None:
    stand.call("run", "--once")
    old = stand.served()[:12]
    stand.call("rotate", "billing-api")
    stand.call("hold", "billing-api", "--why", "migration")
    stand.call("release", "billing-api")
    stand.call("retire", "billing-api")
    first, new, held, released, retired, off = history_sentences(stand, "billing-api")
    assert first == f"first key: {old}"
    assert re.fullmatch(rf"replaced by \S+@\S+: {old} -> {stand.served()[:12]}", new)
    assert held.endswith(" put it on hold: migration")
    assert released.endswith(" released it")
    assert " retired old keys" in retired
    assert off == f"key {old} disabled. An operator retired the key"


@pytest.mark.parametrize(
    ("name", "suffix"),
    [("operator1", " (sudo: operator1)"), ("", ""), ("a) released it", ""), ("a\n", "")],
)
def test_a_plain_name_in_sudo_user_follows_the_operator(stand: Stand, name, suffix) -> None:
    stand.call("run", "--once")
    stand.call("hold", "billing-api", "--why", "migration", SUDO_USER=name)
    held = history_sentences(stand, "billing-api")[-1]
    assert re.fullmatch(rf"\S+@\S+{re.escape(suffix)} put it on hold: migration", held)


def test_without_a_name_each_line_has_its_target(rotated: Stand) -> None:
    names = [line.partition(": ")[0] for line in history_sentences(rotated)]
    assert sorted(names) == [*["billing-api"] * 4, "search"]


@pytest.mark.slow
def test_a_killed_rotation_appears_once_recovery_has_determined_its_outcome(stand: Stand) -> None:
    stand.call("run", "--once")
    old = stand.served()
    slow = Fault(
        kind=FaultKind.LATENCY, api="vault", method="POST", path="*/apps/*", seconds=60, effect=True
    )
    stand.sandbox.faults.add(slow)
    killed = stand.start("rotate", "billing-api")
    eventually(lambda: stand.served() != old, "the new key is served")
    killed.send_signal(signal.SIGKILL)
    killed.wait()
    new = f"{old[:12]} -> {stand.served()[:12]}"
    assert not any(new in line for line in history_sentences(stand, "billing-api"))
    stand.times.shift = timedelta(minutes=3)  # The claim has expired.
    assert stand.call("run", "--once").exit_code == 0
    assert any(new in line for line in history_sentences(stand, "billing-api"))


def test_history_changes_nothing_and_does_not_need_openrouter(rotated: Stand) -> None:
    trail, state = rotated.audit.read_bytes(), rotated.state()
    rotated.sandbox.faults.add(
        Fault(kind=FaultKind.ERROR, api="openrouter", status=503, count=None)
    )
    assert len(history_sentences(rotated, "billing-api")) == 4
    assert (rotated.audit.read_bytes(), rotated.state()) == (trail, state)


def test_history_uses_the_audit_trail_alone_if_vault_is_unavailable(rotated: Stand) -> None:
    expected = history_sentences(rotated, "billing-api")
    rotated.sandbox.vault.sealed = True
    result = rotated.call("history", "billing-api")
    assert result.exit_code == 0
    assert "sealed" in result.stderr
    assert len(result.stdout.splitlines()) == len(expected)


def test_history_falls_back_to_the_ledgers_without_an_audit_trail_and_says_so(
    rotated: Stand,
) -> None:
    new = rotated.served()[:12]
    for trail, why in (("-", "on standard output"), (str(rotated.folder), "Is a directory")):
        rotated.write(["billing-api", "search"], audit=trail)
        result = rotated.call("history", "billing-api")
        assert result.exit_code == 0, result.output
        (note,) = result.stderr.splitlines()
        assert why in note
        assert "the ledgers, which have less detail" in note
        assert "rotator saw it for the first time" in result.stdout
        *_, held, ended = result.stdout.splitlines()
        assert held.endswith("put it on hold: migration")
        assert ended.endswith("its hold ended")
        assert f" -> {new}" in result.stdout


def test_history_fails_without_both_the_audit_trail_and_vault(rotated: Stand) -> None:
    rotated.write(audit=str(rotated.folder / "none.jsonl"))
    rotated.sandbox.vault.sealed = True
    result = rotated.call("history", "billing-api")
    assert (result.exit_code, result.stdout) == (1, "")
    assert "run this command on the machine where rotator runs" in result.stderr


def test_history_warns_if_the_audit_trail_starts_late(rotated: Stand) -> None:
    assert rotated.call("history").stderr == "", "this one is whole"
    lines = rotated.audit.read_bytes().splitlines(keepends=True)
    rotated.audit.write_bytes(b"".join(lines[-12:]))
    result = rotated.call("history", "billing-api")
    assert "the audit trail here begins on " in result.stderr
    assert "rotator saw it for the first time" in result.stdout


def test_history_accepts_a_customers_full_target_name(stand: Stand) -> None:
    stand.write(more=GROUP)
    assert stand.call("customer", "add", "acme").exit_code == 0
    lines = history_sentences(stand, "customers/acme")
    assert any(line.startswith("first key: ") for line in lines)
    result = stand.call("history", "customers/acne")
    assert result.exit_code == 2
    assert 'did you mean "customers/acme"?' in result.stderr
    stand.sandbox.vault.sealed = True
    assert stand.call("history", "customers/acme").exit_code == 0


def test_an_unknown_name_is_rejected_with_the_closest_one(rotated: Stand) -> None:
    result = rotated.call("history", "biling-api")
    assert result.exit_code == 2
    assert 'did you mean "billing-api"?' in result.stderr


def test_history_includes_a_target_that_is_no_longer_configured(rotated: Stand) -> None:
    rotated.write(["search"])
    assert len(history_sentences(rotated, "billing-api")) == 4


@pytest.mark.parametrize("since", ["yesterday", "7", "2999-01-01", "2026-13-01", ""])
def test_an_invalid_since_value_is_rejected(stand: Stand, since: str) -> None:
    assert stand.call("history", "--since", since).exit_code == 2


@pytest.mark.slow
@pytest.mark.usefixtures("fixed_date")
def test_since_takes_a_duration_or_a_date(rotated: Stand) -> None:
    today = (rotated.times().astimezone()).date()
    assert len(history_sentences(rotated, "--since", str(today - timedelta(days=1)))) == 5
    assert len(history_sentences(rotated, "--since", "12h")) == 5
    (nothing,) = history_sentences(rotated, "--since", "1ms")
    assert nothing.startswith("No events found since ")


def test_times_are_local_in_text_and_utc_in_json(rotated: Stand) -> None:
    (entry, *_) = rotated.document("history", "search")["entries"]
    at = datetime.fromisoformat(entry["at"])
    there = at + timedelta(hours=5, minutes=30)
    result = rotated.run("history", "search", TZ="Asia/Kolkata")
    assert result.stdout.startswith(f"{there.day:>2} {there:%b %H:%M}  first key: ")


def test_control_characters_in_untrusted_text_are_escaped(rotated: Stand) -> None:
    lines = rotated.audit.read_text().replace("migration", "a\\u001b[2Jb")
    rotated.audit.write_text(lines)
    assert "put it on hold: a\\x1b[2Jb" in rotated.run("history").stdout


@pytest.mark.slow
def test_status_of_a_target_ends_with_its_last_five_events(rotated: Stand) -> None:
    rotated.call("hold", "billing-api", "--why", "lunch")
    rotated.call("release", "billing-api")
    lines = rotated.run("status", "billing-api").stdout.splitlines()
    assert lines[-5].startswith("  recent    ")
    assert "replaced by" in lines[-5]
    assert lines[-1].endswith(" released it")
    assert "recent" not in rotated.run("status").stdout


@pytest.mark.slow
@pytest.mark.parametrize("trail", ["-", "missing/audit.jsonl", "."])
def test_status_works_without_an_audit_trail(rotated: Stand, trail: str) -> None:
    rotated.write(["billing-api"], audit=trail if trail == "-" else str(rotated.folder / trail))
    result = rotated.run("status", "billing-api")
    assert (result.returncode, result.stderr) == (0, "")
    assert "recent" not in result.stdout


def test_json_output_has_the_entries_their_keys_and_the_notes(rotated: Stand) -> None:
    document: dict[str, Any] = rotated.document("history", "billing-api")
    assert [entry["what"] for entry in document["entries"]] == [
        "served",
        "served",
        "command",
        "command",
    ]
    assert document["entries"][1]["key"] == rotated.served()
    assert document["notes"] == []


def test_an_unreadable_trail_is_not_reported_as_nothing_happened(rotated: Stand) -> None:
    rotated.audit.write_bytes(rotated.audit.read_text().encode("utf-16"))
    result = rotated.call("history", "--since", "1ms")
    assert (result.exit_code, result.stdout) == (1, "")
    assert "UTF-16" in result.stderr
    assert "as root" not in result.stderr


def test_one_targets_history_does_not_credit_a_refused_request_with_a_forced_rotation(stand):
    stand.call("run", "--once")
    value = stand.value()
    stand.put("changeme")
    assert stand.call("rotate", "billing-api").exit_code == 3
    stand.put(value)
    assert stand.call("run", "--once", "--force").exit_code == 0
    entries = stand.document("history", "billing-api")["entries"]
    assert {entry["target"] for entry in entries} == {"billing-api"}
    assert any(entry["sentence"].endswith("asked for a new key") for entry in entries)
    assert entries[-1]["sentence"].startswith("replaced on request")


def test_one_targets_history_names_the_operator_who_forced_its_rotation(stand):
    stand.write(["billing-api", "search"])
    stand.call("run", "--once")
    assert stand.call("hold", "search", "--why", "freeze").exit_code == 0
    stand.environment["SUDO_USER"] = "ana"
    stand.call("run", "--once", "--force")
    request, rotation = stand.document("history", "billing-api")["entries"][-2:]
    assert request["sentence"].endswith("ana) asked for a new key for every target")
    assert rotation["sentence"].startswith("replaced on request")
    assert "every target" not in stand.call("history", "search").output


def test_a_request_during_anothers_rotation_is_not_credited_with_it(stand):
    stand.call("run", "--once")
    faults = stand.sandbox.faults
    fault = faults.add(Fault(kind=FaultKind.LATENCY, api="openrouter", method="POST", seconds=60))
    ana = stand.start("rotate", "billing-api", SUDO_USER="ana")
    eventually(lambda: faults.hits(fault), "the rotation has begun")
    ben = stand.start("rotate", "billing-api", SUDO_USER="ben")
    assert any("waiting" in line for line in ben.stderr)
    faults.clear()
    assert (ana.wait(), ben.wait()) == (0, 0)
    entries = stand.document("history", "billing-api")["entries"]
    assert sum(entry["sentence"].endswith("asked for a new key") for entry in entries) == 2
    assert entries[-1]["sentence"].startswith("replaced on request")


@pytest.mark.usefixtures("instant_sleep")
def test_a_command_that_retried_is_credited_with_its_rotation(stand):
    stand.call("run", "--once")
    limited = Fault(kind=FaultKind.RATE_LIMIT, api="openrouter", method="POST", count=1)
    stand.sandbox.faults.add(limited)
    assert stand.call("rotate", "billing-api").exit_code == 0
    for names in ((), ("billing-api",)):
        failure, replacement = stand.document("history", *names)["entries"][-2:]
        assert failure["what"] == "failed"
        assert replacement["sentence"].startswith(f"replaced by {replacement['by']}:")


def test_the_trail_alone_shows_which_key_its_first_rotation_replaced(stand):
    stand.put(stand.make_key())
    old = stand.served()
    stand.call("rotate", "billing-api")
    del stand.sandbox.vault.secrets["rotator/targets/billing-api"]
    sentence = stand.document("history", "billing-api")["entries"][-1]["sentence"]
    assert re.fullmatch(f"replaced by .+: {old[:12]} -> {stand.served()[:12]}", sentence)
