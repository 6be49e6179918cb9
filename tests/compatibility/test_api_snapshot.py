"""Everything in the API snapshot of an earlier release still exists. `make release` adds one."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import pytest

from rotator.engine.selftest.calls import ProbeCallRunner
from rotator.sandbox.demo.result import DemoResult, TargetCounts
from rotator.sandbox.faults import Fault, FaultKind
from tests.compatibility.api_snapshot import fields, snapshot
from tests.compatibility.stored_state import FIXTURES, GROUP, restore
from tests.support.stand import Stand

RECORDS = {
    file.parent.name.removeprefix("release-"): json.loads(file.read_bytes())
    for file in sorted(FIXTURES.glob("*/api.json"))
}

GONE_ON_PURPOSE = {
    "1: json: status: leader.": "`leader` is null, as it was without a leader",
    "1: json: status: targets[].request.": "`request` is null, as it was without one",
    "1: metrics: rotator_account_keys: kind: all": "CHANGELOG.md names its successor",
    "1: metrics: rotator_targets: state: disabled": "CHANGELOG.md names its successor",
    "1: words: ": "CHANGELOG.md names their successors",
}
"""Prefixes of what was removed on purpose, each with its replacement.

From release 2 on, nothing is renamed or removed: keep the old name next to the new one.
"""


def printed(stand: Stand) -> dict[str, set[str]]:
    """Return the fields that the documents of each command really have."""
    fields_by_command: dict[str, set[str]] = {}

    def ask(command: str, *words: str) -> None:
        stdout_lines = stand.call(*command.split(), *words, "--json").stdout.splitlines()
        fields_by_command.setdefault(command, set()).update(fields(json.loads(stdout_lines[-1])))

    restore(stand, "2", "newer")
    stand.sandbox.vault.write("rotator/targets/newer", {"schema": 99})
    ask("status", "--all")
    ask("plan", "--all")
    ask("spend")
    stand.write(more=GROUP)
    ask("run --once")
    ask("status")  # now it says who ran last
    stand.sandbox.account.add_guardrail(*stand.issued())
    ask("plan")
    for command in ("rotate", "rollback", "retire", "adopt"):
        ask(command, "billing-api")
    ask("member", "add", "umbrella", "--limit", "20", "--until", "2099-01-01")
    for command in ("member list", "spend", "keys", "check", "vault-policy", "history"):
        ask(command)
    leaked = stand.run("leaked", "--yes", "--json", given=stand.value())
    fields_by_command["leaked"] = set(fields(json.loads(leaked.stdout)))
    # The demo takes too long to run here. test_installed_package.py checks its real output.
    demo = DemoResult([TargetCounts("app", 0, 0, 0, 0, 0)], 0, True, 0, None, [])
    fields_by_command["demo"] = set(fields(demo.to_json()))
    lines = stand.audit.read_text().splitlines(keepends=True)
    last_intent = max(number for number, line in enumerate(lines) if '"phase":"intent"' in line)
    del lines[last_intent + 2 :], lines[3]  # one is gone, one intent is open
    stand.audit.write_text("".join(lines)[:-20])  # the last line is torn
    ask("audit verify", str(stand.audit))
    stand.sandbox.faults.add(Fault(kind=FaultKind.CUT, method="POST"))  # so that a key may remain
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ProbeCallRunner, "sleep", lambda *_: None)
        ask("selftest", "--yes")
    return fields_by_command


def missing(before: Any, now: Any, place: str) -> Iterator[str]:
    """Yield the entries of an earlier snapshot that a later one lacks."""
    for entry in before:
        if entry not in now:
            yield f"{place}: {entry}"
        elif isinstance(before, dict):
            yield from missing(before[entry], now[entry], f"{place}: {entry}")


def test_the_public_interface_of_every_release_still_exists(stand: Stand) -> None:
    shown = snapshot(stand)
    today = {**shown, "json": printed(stand)}
    records = {
        **RECORDS,
        "docs/json-samples.json": {"json": shown["json"]},
    }  # the next release's record
    gone = [entry for name in records for entry in missing(records[name], today, name)]
    broken = [entry for entry in gone if not entry.startswith(tuple(GONE_ON_PURPOSE))]
    assert not broken, "\n".join(["these have what is missing in today's program:", *broken])
    back = [
        prefix for prefix in GONE_ON_PURPOSE if not any(entry.startswith(prefix) for entry in gone)
    ]
    assert not back, f"nothing of this is missing, so take it off the list: {back}"
