"""What only a terminal gets: slow steps, colors, and one line for each key."""

import json

import pytest
from rich.cells import cell_len

from rotator.sandbox.faults import Fault, FaultKind
from tests.integration.cli.terminal import ESCAPES, capture_terminal

RED, YELLOW, ERASE = "\x1b[31m", "\x1b[33m", "\r\x1b[K"


def test_a_slow_restart_is_shown_until_it_ends(stand) -> None:
    call = json.dumps(["sh", "-c", "until [ -e seen ]; do sleep 0.1; done"])
    hook = f"""
[[hook]]
on = "published"
targets = ["billing-api"]
call = {call}
directory = "{stand.folder}"
path = "/usr/bin:/bin"
"""
    stand.write(more=hook)

    def end_restart(output: bytes) -> None:
        if b"s] billing-api: waiting for the restart command in /" in output:
            (stand.folder / "seen").touch()

    output = capture_terminal(stand, "rotate", "billing-api", on_output=end_restart)
    remaining = output.rpartition(ERASE)[2]
    assert stand.served()[:12] in remaining
    assert "waiting" not in remaining


def test_a_slow_revocation_is_shown(stand) -> None:
    for _ in range(2):
        stand.call("rotate", "billing-api")
    stand.sandbox.faults.add(
        Fault(kind=FaultKind.LATENCY, api="openrouter", method="PATCH", seconds=30)
    )
    shown = "billing-api: waiting for OpenRouter to disable the key"

    def respond(output: bytes) -> None:
        if shown.encode() in output:
            stand.sandbox.faults.clear()

    assert shown in capture_terminal(stand, "retire", "billing-api", on_output=respond)


def test_warnings_are_yellow_and_failures_are_red_only_on_a_terminal(stand) -> None:
    stand.write(more="[notify]\n")
    check = ("check", "--offline", "--strict")
    output = capture_terminal(stand, *check)
    assert f"{YELLOW}warn  " in output
    assert f"{RED}rotator: check failed" in output
    assert capture_terminal(stand, "rotate", "missing").startswith(f"{RED}rotator:")
    assert "\x1b" not in capture_terminal(stand, *check, NO_COLOR="1") + stand.call(*check).output


def test_keys_needs_one_line_for_each_key_at_120_columns(stand) -> None:
    name = "payments-reconciliation-service"
    stand.write([name])
    stand.make_key("\u9375" * 40 + " staging")
    for _ in range(2):
        stand.call("rotate", name)
    lines = ESCAPES.sub("", capture_terminal(stand, "keys", COLUMNS="120")).splitlines()
    rows = lines[1 : lines.index("")]
    assert sorted(row[:12] for row in rows) == sorted(key[:12] for key in stand.issued())
    assert max(map(cell_len, rows)) < 120
    assert all(text in "".join(rows) for text in (name, "(old key)", "staging"))


def test_a_rotation_that_needs_no_manual_restart_names_the_rollback(stand) -> None:
    stand.write(more='[[hook]]\non = "published"\ncall = ["/bin/true"]\n')
    stand.call("run", "--once")
    assert f"`rotator --config {stand.path} rollback billing-api`" in capture_terminal(
        stand, "rotate", "billing-api"
    )


@pytest.mark.slow
def test_check_begins_with_its_result_and_its_warnings_and_names_every_check(stand) -> None:
    stand.call("rotate", "billing-api")
    checks = stand.document("check")["checks"]
    warnings = [check["name"] for check in checks if check["warning"]]
    first, *lines = capture_terminal(stand, "check").rpartition(ERASE)[2].splitlines()
    assert f"{len(warnings)} warning" in first
    assert warnings[0] in lines[0]
    assert all(check["name"] in " ".join(lines) for check in checks)
