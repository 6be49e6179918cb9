"""After a revocation, the output says what ends the application's outage."""

import pytest

from tests.support.scenarios.application import NAME

OUTAGE = "requests fail until then"
FETCH_FIRST = "must fetch the new key before a restart helps"


@pytest.mark.parametrize("options", [(), ("--json",)])
@pytest.mark.parametrize("command", [("leaked",), ("rotate", NAME, "--compromised")])
@pytest.mark.parametrize("store", ["stand", "embedded"])
def test_a_revocation_warns_of_the_outage_without_a_terminal(
    request, monkeypatch, store, command, options
):
    stand = request.getfixturevalue(store)
    stand.call("run", "--once")
    monkeypatch.setattr("rotator.cli.commands.leaked.command.read_input", stand.value().encode)
    result = stand.call(*command, "--yes", *options)
    assert result.exit_code == 0, result.output
    assert result.stderr.count(OUTAGE) == 1
    assert (FETCH_FIRST in result.stderr) is (store == "stand")


@pytest.mark.parametrize(("store", "options"), [("stand", ()), ("embedded", ("--json",))])
def test_a_routine_rotation_leaves_a_script_s_standard_error_empty(request, store, options):
    stand = request.getfixturevalue(store)
    stand.call("run", "--once")
    assert stand.call("rotate", NAME, *options).stderr == ""


@pytest.mark.parametrize("options", [(), ("--json",)])
def test_a_revocation_advises_no_restart_after_the_restart_command(app, options):
    app.configure(app.hook("restart"))
    assert OUTAGE not in app.run("rotate", NAME, "--compromised", *options)
