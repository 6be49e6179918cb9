"""`audit verify` reads a trail as log collectors and editors save it, or fails and names the cause."""

import bz2
import gzip
import json
import lzma
from collections.abc import Callable

import pytest

from tests.support.command_line import run_cli
from tests.support.samples.audit_events import (
    HISTORY,
    attention_event,
    encode_trail,
    lines_of,
)

INTACT = encode_trail().decode()
LINES = INTACT.splitlines()
TAMPERED = INTACT.replace("quiet", "other", 1)
TIME = "2026-08-24T03:00:00.123456789Z"


def verify(data: bytes | str, *options: str) -> dict:
    result = run_cli("audit", "verify", "--json", *options, "-", stdin=data)
    report = json.loads(result.stdout)
    assert result.exit_code == (0 if report["ok"] else 1)
    return report


def problems(report: dict) -> list[tuple[int, str]]:
    return [(problem["line"], problem["kind"]) for problem in report["problems"]]


def docker_json(line: str) -> str:
    return json.dumps({"log": f"{line}\n", "stream": "stdout", "time": TIME})


LOG_FORMATS: dict[str, Callable[[str], str]] = {
    "journalctl": lambda line: f"Aug 24 03:00:00 büro rotator[812]: {line}",
    "journalctl -o json": lambda line: json.dumps({"_PID": "812", "MESSAGE": line}),
    "kubectl": lambda line: f"[pod/rotator-5d8f9c-x2x7b/rotator] {TIME} {line}",
    "docker compose": lambda line: f"\x1b[36mrotator-1  | \x1b[0m{line}",
    "CRI": lambda line: f"{TIME} stdout F {line}",
    "json-file": docker_json,
    "json-file in a collector's JSON": lambda line: json.dumps({"line": docker_json(line)}),
    "syslog": lambda line: f'<14>1 {TIME} host rotator 812 - [meta id="1"] \ufeff{line}#012',
    "logfmt": lambda line: f"time={TIME} msg={json.dumps(line)} stream=stdout",
    "padded": lambda line: f"| {line}   |",
}

FILE_FORMATS: dict[str, Callable[[str], bytes]] = {
    "CRLF": lambda text: text.replace("\n", "\r\n").encode(),
    "CR": lambda text: text.replace("\n", "\r").encode(),
    "BOM": lambda text: text.encode("utf-8-sig"),
    "PowerShell": lambda text: text.replace("\n", "\r\n").encode("utf-16"),
    "UTF-16 without BOM": lambda text: text.encode("utf-16-be"),
    "UTF-32": lambda text: text.encode("utf-32"),
    "gzip": lambda text: gzip.compress(text.encode("utf-16")),
}


@pytest.mark.parametrize("name", LOG_FORMATS)
def test_events_are_verified_in_every_log_format(name: str) -> None:
    def logged(trail: str) -> str:
        lines = [*trail.splitlines(), '{"ts":"2026-08-24T03:00:00Z","msg":"another program"}']
        return "".join(f"{LOG_FORMATS[name](line)}\n" for line in lines)

    report = verify(logged(INTACT), "--recording")
    assert (report["ok"], report["lines"], report["notes"]) == (True, len(HISTORY), [])
    assert problems(verify(logged(TAMPERED), "--recording")) == [(3, "tampered")]
    (problem,) = verify(logged(INTACT))["problems"]
    assert "--recording" in problem["detail"]


@pytest.mark.parametrize("options", [(), ("--recording",)])
@pytest.mark.parametrize("name", FILE_FORMATS)
def test_encodings_and_line_endings_do_not_change_the_verdict(name: str, options: tuple) -> None:
    for trail in (INTACT, TAMPERED):
        assert verify(FILE_FORMATS[name](trail), *options) == verify(trail, *options)


def test_a_log_that_begins_with_a_hole_is_not_taken_for_utf_32() -> None:
    report = verify(bytes(4096) + b"\n" + INTACT.encode(), "--recording")
    assert (report["ok"], report["lines"]) == (True, len(HISTORY))


def test_lines_that_a_container_runtime_split_are_joined() -> None:
    log = "".join(
        f"{TIME} stdout P {line[:90]}\n{TIME} stderr F started\n{TIME} stdout F {line[90:]}\n"
        for line in LINES
    )
    report = verify(log, "--recording")
    assert (report["ok"], report["lines"]) == (True, len(HISTORY))


def test_an_event_that_quotes_an_event_counts_once() -> None:
    (line,) = encode_trail((attention_event(LINES[0]),), "b" * 16).decode().splitlines()
    for log_format in LOG_FORMATS.values():
        report = verify(f"{log_format(line)}\n", "--recording")
        assert (report["ok"], report["lines"]) == (True, 1)


@pytest.mark.parametrize("options", [(), ("--recording",)])
@pytest.mark.parametrize(
    ("data", "cause"),
    [
        (b"\0" * 500, "no audit events"),
        (LINES[0][:100], "no audit events"),
        (INTACT.replace('"seq":', '"seq":x'), "reformatted"),
        ("".join(json.dumps(json.loads(line), indent=2) for line in LINES), "reformatted"),
        (lzma.compress(INTACT.encode()), "xz"),
        (bz2.compress(INTACT.encode()), "bzip2"),
    ],
    ids=["zeros", "fragment", "all bad", "pretty", "xz", "bzip2"],
)
def test_input_without_events_fails_with_one_finding(
    data: bytes | str, cause: str, options: tuple
) -> None:
    report = verify(data, *options)
    assert (problems(report), report["notes"]) == ([(0, "unreadable")], [])
    assert cause in report["problems"][0]["detail"]


@pytest.mark.parametrize("text", ["Error from server (NotFound): pods not found\n", "\n\n"])
def test_an_audit_file_with_only_other_text_fails(text: str) -> None:
    assert problems(verify(text)) == [(0, "unreadable")]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_a_long_line_of_another_program_does_not_fail_a_recording(encoding: str) -> None:
    data = "\n".join([LINES[0], "é" * 40_000, "x" * 200_000, *LINES[1:], ""])
    report = verify(data.encode(encoding), "--recording")
    assert (report["ok"], report["lines"]) == (True, len(LINES))


def test_a_blank_last_line_is_not_blamed_on_a_crash() -> None:
    report = verify(INTACT + "\n")
    assert (report["ok"], report["notes"][-1]["detail"]) == (True, "this line is blank")


def test_empty_input_passes_with_a_warning() -> None:
    result = run_cli("audit", "verify", "-", stdin=b"")
    assert result.exit_code == 0
    assert "nothing was verified" in result.stderr


@pytest.mark.parametrize(
    "last",
    [
        LINES[-1][:200],
        LINES[-1][:20],
        LINES[-1][60:],
        LINES[-1].replace('"seq":', '"seq":x'),
        LINES[-1].replace("prod", "prød"),
        LINES[-1].replace('"', '""'),
        docker_json(LINES[-1])[:200],
        str(json.loads(LINES[-1])),
        "x" * 70_000 + LINES[-1],
        "x" * 131_060 + LINES[-1] + "x" * 70_000,
    ],
    ids=[
        "cut",
        "cut early",
        "headless",
        "bad",
        "accent",
        "CSV",
        "cut JSON",
        "repr",
        "long",
        "huge",
    ],
)
def test_a_damaged_last_event_is_never_skipped(last: str) -> None:
    """No later line of the chain reveals that the last event is missing."""
    data = "\n".join([*LINES[:-1], last, ""])
    assert problems(verify(data, "--recording")) == [(len(LINES), "unreadable")]
    assert problems(verify(data)) == [(len(LINES), "tampered")]


@pytest.mark.parametrize("encodings", [("utf-8", "utf-16"), ("utf-16", "utf-8")])
def test_events_appended_in_another_encoding_are_not_skipped(encodings: tuple[str, str]) -> None:
    appended = encode_trail(chain="b" * 16).decode()
    report = verify(INTACT.encode(encodings[0]) + appended.encode(encodings[1]), "--recording")
    assert {kind for _, kind in problems(report)} == {"unreadable"}


@pytest.mark.parametrize("options", [(), ("--recording",)])
def test_only_an_incomplete_last_line_is_torn(options: tuple) -> None:
    report = verify(INTACT[:-50], *options)
    assert (report["ok"], [note["kind"] for note in report["notes"]][-1]) == (True, "torn")
    assert not verify(INTACT + LINES[0].replace('"seq":', '"seq":x'), *options)["ok"]
    assert not verify(INTACT + f"{LINES[0][:50]}\n{LINES[1][:50]}", *options)["ok"]


@pytest.mark.slow
def test_consecutive_bad_lines_are_one_finding() -> None:
    first, *rest = lines_of(encode_trail())
    report = verify(b"".join([first, b"junk\n" * 30_000, *rest]))
    assert problems(report) == [(2, "tampered")]
    assert "lines 2 to 30001" in report["problems"][0]["detail"]


@pytest.mark.parametrize(
    "log",
    [
        "-- No entries --\n",
        "INFO rotator started\nINFO nothing is due\n",
        "\n",
        "x" * 200_000 + "\n",
    ],
    ids=["journalctl", "log", "blank", "long line"],
)
def test_a_recording_of_a_period_without_events_passes_with_a_warning(log: str) -> None:
    result = run_cli("audit", "verify", "--recording", "-", stdin=log)
    assert result.exit_code == 0, result.output
    assert "nothing was verified" in result.stderr
