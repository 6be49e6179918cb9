"""``rotator leaked`` gives a verdict on every candidate in its input."""

import base64
import json
import re

import pytest

from rotator.cli.commands.leaked.input_reader import MAX_INPUT_BYTES
from rotator.sandbox.faults import Fault, FaultKind
from tests.integration.cli.leaked.harness import hashed, leaked, on_a_terminal, works
from tests.support.embedded import EmbeddedStand
from tests.support.stand import Stand


def two_served_keys(stand: Stand) -> tuple[str, str]:
    stand.write(("billing-api", "search"))
    stand.call("run", "--once")
    return stand.value(), stand.value("search")


def test_a_whole_paste_is_read_and_a_hash_in_it_is_confirmed_separately(stand: Stand) -> None:
    first, healthy = two_served_keys(stand)
    second = stand.make_key("notebook")
    paste = f"A={first}\n\nused {hashed(healthy)}\n{'.' * 5000} B={second}\n"
    code, shown = on_a_terminal(stand, paste, "n\n", words=("leaked", "--yes"))
    assert code == 3, shown
    assert "search uses it. The input has only the hash of this key." in shown
    assert [works(stand, key) for key in (first, second, healthy)] == [False, False, True]
    assert not any(key[12:-4] in shown for key in (first, second))


@pytest.mark.slow
def test_a_hash_next_to_a_key_is_listed_and_stopped_only_with_include_hashes(stand: Stand) -> None:
    key, healthy = two_served_keys(stand)
    checksum = hashed("a file")
    text = f"key: {base64.b64encode(key.encode()).decode()}\n{hashed(healthy)} {checksum}"
    result = leaked(stand, text, "--yes")
    assert result.returncode == 3, result.stderr
    assert " ".join(result.stdout.split()).endswith(
        f"3 candidates: {key[:12]}...{key[-4:]} rejected billing-api "
        f"{hashed(healthy)[:12]} not stopped search "
        f"{checksum[:12]} no match 64 hex digits that match no key that your management key can see"
    )
    assert "--include-hashes" in result.stderr
    assert [works(stand, key), works(stand, healthy)] == [False, True]

    result = leaked(stand, text, "--yes", "--include-hashes", "--json")
    assert result.returncode == 0, result.stderr
    document = json.loads(result.stdout)
    assert (document["key"], document["verdict"]) == (hashed(key), "rejected")
    others = [(other["key"], other["verdict"]) for other in document["other_candidates"]]
    assert others == [(hashed(healthy), "rejected"), (None, "no_match")]
    assert checksum not in result.stdout
    assert not works(stand, healthy)
    assert works(stand, stand.value("search"))


@pytest.mark.slow
def test_a_key_without_its_prefix_is_stopped_and_not_printed(stand: Stand) -> None:
    first, second = two_served_keys(stand)
    for key, beside in ((first, ""), (second, first)):
        result = leaked(stand, f"{key[-64:]}\n{beside}", "--yes", "--json")
        assert result.returncode == 0, result.stderr
        assert not works(stand, key)
        assert key[-64:-52] not in result.stdout + result.stderr


def test_a_failed_lookup_does_not_hide_the_other_keys(stand: Stand) -> None:
    stand.call("run", "--once")
    keys = [stand.make_key(name) for name in ("one", "two", "three")]
    path = f"*/keys/{hashed(keys[1])}"
    stand.sandbox.faults.add(
        Fault(kind=FaultKind.ERROR, api="openrouter", path=path, status=400, count=None)
    )
    result = leaked(stand, "\n".join(keys), "--yes", "--json")
    assert result.returncode == 1
    assert "nothing was changed" not in result.stderr
    assert [works(stand, key) for key in keys] == [False, True, False]
    (failed,) = json.loads(result.stdout)["other_candidates"]
    assert failed["verdict"] == "not_checked"


def test_the_hash_of_the_management_key_is_not_called_rejected(stand: Stand) -> None:
    result = leaked(stand, hashed(stand.sandbox.management_key), "--yes", "--json")
    assert (result.returncode, json.loads(result.stdout)["refused"]) == (3, False)


def test_oversized_input_is_rejected_before_any_change(stand: Stand) -> None:
    key = stand.make_key()
    result = leaked(stand, f"{key}\n".ljust(MAX_INPUT_BYTES + 1), "--yes")
    assert result.returncode == 2
    assert "larger than 16 MiB" in result.stderr
    assert works(stand, key)


def test_the_command_that_a_failed_emergency_rotation_names_stops_the_key(stand: Stand) -> None:
    stand.call("run", "--once")
    key = stand.value()
    stand.sandbox.faults.add(
        Fault(kind=FaultKind.ERROR, api="openrouter", method="POST", status=400, count=None)
    )
    result = stand.call("rotate", "billing-api", "--compromised")
    assert result.exit_code == 1
    assert works(stand, key)
    assert "billing-api: the leaked key was not disabled" in result.stderr
    (hashes,) = re.findall(r"`echo ([0-9a-f ]+) \| rotator leaked --yes`", result.stderr)
    assert leaked(stand, hashes, "--yes").returncode == 3
    assert not works(stand, key)


def test_a_hash_next_to_a_key_without_its_prefix_is_not_stopped_by_yes_alone(stand):
    key, healthy = two_served_keys(stand)
    result = leaked(stand, f"token={key[-64:]}\nrequest by {hashed(healthy)} ok\n", "--yes")
    assert (result.returncode, "--include-hashes" in result.stderr) == (3, True)
    assert [works(stand, key), works(stand, healthy)] == [False, True]


def test_a_key_next_to_another_in_the_field_still_counts_as_served(stand):
    stand.call("run", "--once")
    key = stand.value()
    stand.put(f"{key},{stand.make_key()}")
    result = leaked(stand, key, "--yes", "--json")
    report = json.loads(result.stdout)
    assert (result.returncode, report["role"], report["without_key"]) == (
        3,
        "served",
        ["billing-api"],
    )


def test_a_key_pasted_at_the_confirmation_prompt_is_reported_as_not_searched(stand):
    first, second = two_served_keys(stand)
    code, shown = on_a_terminal(stand, f"{first}\n", f"{second}\n", "y\n", words=("leaked",))
    assert (code, "was not searched for keys" in " ".join(shown.split())) == (3, True), shown
    assert not works(stand, first)


def test_leaked_ignores_a_masked_placeholder_beside_a_key(embedded: EmbeddedStand) -> None:
    assert embedded.call("run", "--once").exit_code == 0
    key = embedded.value()
    log = f"INFO loaded api_key=sk-or-v1-********\nDEBUG Authorization: Bearer {key}\n"
    result = embedded.run("leaked", "--yes", "--json", given=log)
    assert result.returncode == 0, result.stderr
    assert json.loads(result.stdout)["refused"] is True
    assert not embedded.works(key)
