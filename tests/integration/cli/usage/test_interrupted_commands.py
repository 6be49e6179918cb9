"""Ctrl-C ends a prompt immediately, and ``leaked --json`` prints a document for every result."""

import signal

import click
import pytest

from rotator.core.model.outcome import Outcome, ResultCode
from rotator.sandbox.faults import Fault, FaultKind
from rotator.services.leak_response import propagation
from rotator.services.leak_response.identify import KeyIdentifier
from rotator.services.leak_response.stop import KeyStopper
from rotator.wiring import Runtime


@pytest.fixture(autouse=True)
def _ctrl_c_is_not_ignored():
    """Handle SIGINT as in a terminal. A shell's background job, such as a CI run, ignores it."""
    inherited = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, inherited)


@pytest.fixture
def terminal(monkeypatch):
    """Return a list of responses to prompts. A signal in it is raised, and then "y" is typed."""
    responses = []

    def respond(_prompt):
        response = responses.pop(0)
        if isinstance(response, str):
            return response
        signal.raise_signal(response)
        return "y"

    monkeypatch.setattr("os.isatty", lambda descriptor: descriptor == 0)
    monkeypatch.setattr("rotator.cli.commands.leaked.console.discard_late_input", lambda: False)
    # `CliRunner` replaces `visible_prompt_func` during a command, so replace its caller.
    monkeypatch.setattr(click.termui, "_readline_prompt", lambda _, text, *__: respond(text))
    return responses


@pytest.fixture
def leaked(stand, monkeypatch):
    """Return a function that runs `leaked --json` on a text, and returns the document."""

    def run(text, *options, code):
        monkeypatch.setattr("rotator.cli.commands.leaked.command.read_input", text.encode)
        monkeypatch.setattr("rotator.cli.commands.leaked.command.discard_late_input", lambda: False)
        return stand.document("leaked", *options, code=code)

    return run


def other_verdicts(document):
    return [candidate["verdict"] for candidate in document["other_candidates"]]


def test_leaked_prints_a_document_if_the_only_lookup_fails(stand, leaked):
    key = stand.make_key("notebook")
    stand.sandbox.faults.add(
        Fault(kind=FaultKind.ERROR, api="openrouter", path="*/keys/*", status=400, count=None)
    )
    document = leaked(key, "--yes", code=1)
    assert (document["keys"], other_verdicts(document)) == ([], ["not_checked"])


def test_leaked_prints_a_document_if_the_only_candidate_is_unknown(leaked):
    assert other_verdicts(leaked("ab" * 32, "--yes", code=2)) == ["unidentified"]


def test_leaked_reports_earlier_keys_after_ctrl_c_during_a_lookup(stand, leaked, monkeypatch):
    keys = [stand.make_key(name) for name in ("one", "two", "three")]
    identify, candidates = KeyIdentifier.identify, []

    def interrupt_second_lookup(identifier, candidate):
        candidates.append(candidate)
        if len(candidates) == 2:
            raise KeyboardInterrupt
        return identify(identifier, candidate)

    monkeypatch.setattr(KeyIdentifier, "identify", interrupt_second_lookup)
    document = leaked("\n".join(keys), "--yes", code=1)
    assert [key["verdict"] for key in document["keys"]] == ["rejected"]
    assert other_verdicts(document) == ["not_checked", "not_checked"]


@pytest.mark.parametrize(
    ("response", "code", "later_verdicts"), [(signal.SIGINT, 1, ["not_checked"]), ("n", 3, [])]
)
def test_an_unconfirmed_key_is_reported_as_still_working(
    stand, leaked, terminal, response, code, later_verdicts
):
    stand.call("run", "--once")
    terminal += [response, "n"]
    document = leaked(f"{stand.value()}\n{stand.make_key('notebook')}", code=code)
    key = document["keys"][0]
    assert (key["key"], key["target"]) == (stand.served(), "billing-api")
    assert (key["verdict"], key["worked"], key["refused"]) == ("not_stopped", True, False)
    assert key["detail"].endswith("The key still works.")
    assert other_verdicts(document) == later_verdicts
    assert stand.sandbox.account.works(stand.served())


def test_ctrl_c_at_the_confirmation_for_a_deleted_key_exits_with_1(stand, leaked, terminal):
    stand.call("run", "--once")
    stand.sandbox.account.delete_key(f"Bearer {stand.sandbox.management_key}", stand.served())
    terminal.append(signal.SIGINT)
    document = leaked(stand.value(), code=1)
    assert (document["verdict"], document["replaced"]) == ("rejected", [])
    assert "still works" not in document["detail"]


def test_ctrl_c_declines_the_forced_stop_of_a_leaked_key(stand, leaked, terminal, monkeypatch):
    stand.call("run", "--once")
    failure = Outcome("billing-api", ResultCode.FAILED, detail="Vault is sealed.")
    monkeypatch.setattr(KeyStopper, "_run_emergency_rotation", lambda *_: failure)
    terminal += ["y", signal.SIGINT]
    document = leaked(f"{stand.value()}\n{stand.make_key('notebook')}", code=1)
    assert [key["verdict"] for key in document["keys"]] == ["not_stopped"]
    assert other_verdicts(document) == ["not_checked"]
    assert stand.sandbox.account.works(stand.served())


@pytest.mark.parametrize("signal_number", [signal.SIGINT, signal.SIGTERM])
def test_the_first_signal_aborts_the_overwrite_prompt(stand, terminal, signal_number):
    stand.put("some text")
    terminal.append(signal_number)
    result = stand.call("rotate", "billing-api", "--overwrite-foreign")
    assert (result.exit_code, terminal, stand.value()) == (1, [], "some text")
    assert "Aborted" in result.stderr


def test_no_question_is_asked_after_ctrl_c(stand, terminal, monkeypatch):
    stand.put("some text")
    audit_start = Runtime.audit_start

    def interrupt_start(runtime, context):
        signal.raise_signal(signal.SIGINT)
        audit_start(runtime, context)

    monkeypatch.setattr(Runtime, "audit_start", interrupt_start)
    terminal.append("y")
    result = stand.call("rotate", "billing-api", "--overwrite-foreign")
    assert (result.exit_code, terminal, stand.value()) == (1, ["y"], "some text")


def test_leaked_prints_a_document_after_ctrl_c_while_it_separates_keys_from_hashes(
    leaked, monkeypatch
):
    def interrupt(*_):
        raise KeyboardInterrupt

    monkeypatch.setattr(KeyIdentifier, "match_digits", interrupt)
    document = leaked(f"{'ab' * 32}\n{'cd' * 32}", "--yes", code=1)
    assert other_verdicts(document) == ["not_checked", "not_checked"]


@pytest.mark.usefixtures("instant_sleep")
def test_leaked_reports_a_revoked_key_after_ctrl_c_during_the_last_check(
    stand, leaked, monkeypatch
):
    stand.sandbox.account.propagation_seconds = 30
    recheck = propagation._recheck

    def interrupt_recheck(context, result):
        signal.raise_signal(signal.SIGINT)
        return recheck(context, result)

    monkeypatch.setattr(propagation, "_recheck", interrupt_recheck)
    document = leaked(stand.make_key("notebook"), "--yes", code=0)
    assert document["verdict"] == "rejected"
