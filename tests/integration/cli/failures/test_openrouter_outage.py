"""An outage of OpenRouter can answer a valid management key with 401."""

import json

import pytest

from rotator.sandbox.faults import Fault, FaultKind
from tests.support.scenarios.existing_keys import run


@pytest.fixture
def outage(stand):
    run(stand, "run", "--once")
    body = json.dumps({"error": {"message": "User not found.", "code": 401}})
    fault = Fault(kind=FaultKind.ERROR, api="openrouter", count=None, status=401, body=body)
    stand.sandbox.faults.add(fault)
    return stand


def test_the_advice_says_that_an_outage_looks_the_same_and_the_next_run_works(outage):
    output = run(outage, "run", "--once", code=3)
    assert "An outage of OpenRouter can look the same, and rotator then resumes by itself" in output
    outage.sandbox.faults.clear()
    run(outage, "run", "--once")


def test_leaked_ends_the_provider_s_sentence_once(outage, monkeypatch):
    monkeypatch.setattr("rotator.cli.commands.leaked.command.read_input", outage.value().encode)
    output = run(outage, "leaked", "--yes", code=None)
    assert "User not found. Pass" in output


def test_a_mistyped_management_key_at_the_setup_promises_no_resumption(stand):
    file = stand.folder / "app.env"
    file.write_text(f"OPENROUTER_API_KEY={stand.make_key()}\n")
    stand.path.unlink()
    stand.environment["OPENROUTER_MANAGEMENT_KEY"] = stand.sandbox.management_key[:-1]
    options = ("--yes", "--base-url", stand.sandbox.openrouter_url, str(file))
    for command in ("init", "--store", str(stand.folder / "store")), ("add",):
        output = run(stand, *command, *options, code=3)
        assert "check that you copied all of it, or create a new management key" in output
        assert output.endswith("An outage of OpenRouter can look the same")
