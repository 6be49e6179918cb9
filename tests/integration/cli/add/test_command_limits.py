"""`add` refuses a command that belongs in a script. A hook in the configuration has no limit."""

import shlex

import pytest


def nest(depth, command="true"):
    return ': "$(' * depth + command + ')"' * depth


def nest_backticks(depth):
    ticks = ["\\" * (2**level - 1) + "`" for level in range(depth)]
    return "".join(f": {tick}" for tick in ticks) + "true " + " ".join(reversed(ticks))


@pytest.mark.parametrize("options", [(".env", "--restart"), ("--name", "ci", "--push")])
@pytest.mark.parametrize(
    ("command", "cause"),
    [
        pytest.param("cat; :".ljust(8193), "8,192 characters", id="long"),
        pytest.param(nest(9), "8 nested", id="nested"),
        pytest.param(nest_backticks(9), "8 nested", id="backticks"),
        pytest.param(nest(4, f": `{nest(4)}`"), "8 nested", id="mixed"),
        pytest.param(nest(5, f" (true); {nest(4)}"), "8 nested", id="after a subshell"),
        pytest.param(f"sh -c {shlex.quote(nest(9))}", "8 nested", id="in another shell"),
        pytest.param(f"case a in a) {nest(9)};; esac", "8 nested", id="in unknown syntax"),
    ],
)
def test_a_command_over_a_limit_is_refused_with_the_advice_to_use_a_script(
    user, options, command, cause
):
    output = user.refuse(*options, command)
    assert cause in output
    assert "script" in output
    assert command not in output


@pytest.mark.table
@pytest.mark.parametrize(
    "command",
    [
        pytest.param("; ".join([nest(8)] * 9), id="nested"),
        pytest.param("; ".join([nest_backticks(8)] * 2), id="backticks"),
        pytest.param(nest(8, "( (: $((1 + (2)))) )"), id="subshells and arithmetic"),
    ],
)
def test_a_command_at_both_limits_is_accepted_and_works(user, command):
    user.add("--name", "ci", "--push", f"cat > pushed; {command}".ljust(8192))
    assert user.env.with_name("pushed").read_text() == user.served("ci")


@pytest.mark.slow
def test_a_configured_hook_over_the_limits_runs_and_stops_no_command(user):
    user.add(".env", "--restart", "PLACEHOLDER")
    command = f"echo ran > restarts; {': $(' * 20}true{')' * 20}".ljust(20_000)
    user.config.write_text(user.config.read_text().replace("PLACEHOLDER", command))
    user.add("--name", "ci", "--push", "cat > pushed")
    user.add(".env", "--every", "7d")
    user.run("check")
    user.run("rotate", "billing")
    assert user.env.with_name("restarts").read_text() == "ran\n"
    user.run("remove", "billing", "--yes")
    assert user.commands() == ["cat > pushed"]
