"""The invariants that must hold after a chaos run. Each check returns the violations it finds."""

import hashlib
import json
import subprocess
from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from tests.chaos.applications import APPLICATIONS_FOLDER
from tests.chaos.harness import Testbed
from tests.support.processes.harness import RotatorProcess, eventually, verify_audit_files
from tests.support.secret_fragments import fragments


def audit_files(testbed: Testbed) -> list[Path]:
    """Return the audit files of all hosts."""
    files = [installation.audit for installation in testbed.hosts.values()]
    return [file for file in files if file.exists()]


def events(testbed: Testbed) -> Iterator[dict[str, Any]]:
    """Yield every complete event in all audit files."""
    for file in audit_files(testbed):
        for line in file.read_bytes().splitlines():
            try:
                event = json.loads(line)
            except ValueError:
                continue  # A kill truncated this line.
            yield event


def run_until_idle(testbed: Testbed, within: float) -> list[str]:
    """Run a daemon on each host until all targets are idle and every intent has an outcome."""
    for installation in testbed.hosts.values():
        installation.target_extra = ""  # Expiring keys would become due again during the wait.
        installation.configure(every='"30d"')
    problems: list[str] = []
    for name, installation in testbed.hosts.items():
        daemon = installation.start("run")
        if not problems:
            problems += testbed.wait_until_idle(within, daemon)
        problems += _wait_for_outcomes(name, installation.audit, daemon, within)
        result = daemon.stop()
        if result.code != 0:
            problems.append(
                f"the last daemon of {name} exited with {result.code}: {result.err[-1000:]}"
            )
    return problems


def _wait_for_outcomes(name: str, file: Path, daemon: RotatorProcess, within: float) -> list[str]:
    """Wait until every intent in an audit file has an outcome, and return those that have none."""

    def still_open() -> list[dict[str, Any]]:
        notes: list[dict[str, Any]] = verify_audit_files([file]).json["notes"]
        return notes

    eventually(lambda: "started" in daemon.err or not daemon.alive(), "the daemon's start")
    try:
        eventually(lambda: not still_open(), "an outcome for every intent", within, pause=1.0)
    except AssertionError:
        return [f"{name}: open: {note['detail']}" for note in still_open()]
    return []


def check_audit_trail(testbed: Testbed) -> tuple[list[str], int]:
    """Verify all audit files against the ledgers' heads. Return the problems and the line count.

    Each file is also verified by the release that wrote it.
    """
    ledgers = [testbed.ledger(target) for target in testbed.targets]
    heads = {head["digest"] for ledger in ledgers for head in ledger.get("audit_heads", [])}
    result = verify_audit_files(audit_files(testbed), sorted(heads))
    if result.code == 2:
        return [f"audit verify: {result.err}"], 0
    report = result.json
    problems = [f"audit: {problem}" for problem in report["problems"]]
    problems += [f"audit: {note}" for note in report["notes"]]
    for installation in testbed.hosts.values():
        host_result = installation.run("audit", "verify", str(installation.audit))
        problems += [f"audit: {host_result.out}{host_result.err}"] if host_result.code != 0 else []
    if result.code != 0 and not problems:
        problems.append(f"audit verify exited with {result.code}: {result.err}")
    return problems, report["lines"]


def check_keys_accounted_for(testbed: Testbed) -> tuple[list[str], Counter[str]]:
    """Check that every key is served or deleted, and that the audit trail records it.

    Returns:
        The problems, and the number of keys in each state.
    """
    served = {testbed.served(target) for target in testbed.targets}
    outcomes: dict[str, set[str]] = {}
    intended_names: set[str] = set()
    for event in events(testbed):
        if event["event"] == "key.create" and event["phase"] == "intent":
            intended_names.add(event["key_name"])
        if event["phase"] == "outcome" and event["key_hash"]:
            outcomes.setdefault(event["key_hash"], set()).add(event["event"])
    problems: list[str] = []
    count: Counter[str] = Counter()
    for key in testbed.sandbox.all_keys():
        state = "served" if key.hash in served else "deleted" if key.deleted else "left"
        count[state] += 1
        if state == "left" or (state == "served" and not key.usable):
            problems.append(f"{key.name} {key.hash[:12]}: {state}, disabled: {key.disabled}")
        if key.name not in intended_names and key.hash not in testbed.imported_keys:
            problems.append(f"{key.name} {key.hash[:12]}: no intent in the audit trail")
        if key.hash not in outcomes:
            problems.append(f"{key.name} {key.hash[:12]}: no outcome in the audit trail")
        elif state == "deleted" and not outcomes[key.hash] & {"key.delete", "step.settled"}:
            problems.append(f"{key.name} {key.hash[:12]}: its deletion is not in the audit trail")
    return problems, count


def check_application_files(testbed: Testbed) -> list[str]:
    """Check that each application's file has the served key, and that nothing else has changed."""
    problems = []
    for application in testbed.applications:
        key = application.read_key()
        if key is None:
            problems.append(f"{application.file} is damaged")
        elif hashlib.sha256(key.encode()).hexdigest() != testbed.served(application.name):
            problems.append(f"{application.file} lacks the served key")
    return problems


def count_publishes(testbed: Testbed) -> int:
    """Return how many publishes the audit trail records, whether completed or recovered."""
    publishes = {
        event["op"]
        for event in events(testbed)
        if event["op"].endswith("/publish") and event["result"] in ("done", "found")
    }
    return len(publishes)


def secrets_in_files(testbed: Testbed) -> tuple[list[str], int]:
    """Return the files that must have no secret but have a fragment, and the number of secrets."""
    known = set(testbed.credentials)
    for recorder in testbed.recorders.values():
        known |= recorder.secrets
    (testbed.folder / "ledgers.json").write_text(
        json.dumps({target: testbed.ledger(target) for target in testbed.targets}, indent=1),
        encoding="utf-8",
    )
    leaks = find_secrets(testbed.folder, known)
    if testbed.store is not None:
        folders = (testbed.store, testbed.folder / APPLICATIONS_FOLDER)
        allowed = tuple(f"a secret in {folder}/" for folder in folders)
        leaks = [leak for leak in leaks if not leak.startswith(allowed)]
    return leaks, len(known)


def find_secrets(folder: Path, secrets: Iterable[str]) -> list[str]:
    """Return the files below a directory that contain a fragment of any of the secrets."""
    patterns = sorted({fragment for secret in secrets for fragment in fragments(secret)})
    result = subprocess.run(
        ["grep", "--recursive", "--text", "--fixed-strings", "--count", "--file=-", str(folder)],
        input="\n".join(patterns) + "\n",
        capture_output=True,
        text=True,
        env={"LC_ALL": "C", "PATH": "/usr/bin:/bin"},
        check=False,
    )
    if result.returncode not in (0, 1):
        return [f"the search failed: {result.stderr[:1000]}"]
    counts = (line.rpartition(":") for line in result.stdout.splitlines())
    return [f"a secret in {name}: {count} lines" for name, _, count in counts if count != "0"]
