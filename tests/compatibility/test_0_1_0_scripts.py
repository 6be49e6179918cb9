"""JSON fields, options and commands that scripts written for 0.1.0 rely on."""

from __future__ import annotations

import json

from rotator.sandbox.faults import Fault, FaultKind
from tests.support.stand import DUE, Stand, eventually


def test_status_and_run_keep_the_obsolete_leader_and_request_fields(
    stand: Stand,
) -> None:
    stand.write(["billing-api", "denied"])
    stand.sandbox.faults.add(
        Fault(kind=FaultKind.ERROR, api="vault", path="*/apps/denied", status=503, count=None)
    )
    status = stand.document("status", code=1)
    assert status["leader"] is None
    for document in (status, stand.document("run", "--once", code=1)):
        assert [target["request"] for target in document["targets"]] == [None, None]


def test_plan_has_the_change_as_steps(stand: Stand) -> None:
    stand.call("run", "--once")
    assert stand.document("plan")["targets"][0]["steps"] == []
    stand.write(policy=DUE)
    steps = eventually(lambda: stand.document("plan")["targets"][0]["steps"], "it is due")
    assert steps == ["Rotate"]


def test_retire_has_the_disabled_keys_as_retired(stand: Stand) -> None:
    stand.call("run", "--once")
    old = stand.served()
    stand.call("rotate", "billing-api")
    assert stand.document("retire", "billing-api")["retired"] == [old]


def test_audit_verify_keeps_the_json_fields_of_0_1_0(
    stand: Stand,
) -> None:
    stand.call("run", "--once")
    *lines, last = stand.audit.read_text().splitlines(keepends=True)
    first, end = json.loads(lines[0]), json.loads(lines[-1])
    intent = next(number for number, line in enumerate(lines, 1) if '"phase":"intent"' in line)
    stand.audit.write_text("".join(lines) + last[:50])
    name = str(stand.audit)
    report = stand.document("audit", "verify", name)
    assert (report["first_broken"], report["files"], report["open"]) == (None, [name], [])
    assert report["tears"] == [
        {"where": {"file": name, "line": len(lines) + 1}, "length": 50, "sealed": False}
    ]
    (chain,) = report["chains"]
    assert (chain["first_line"], chain["first_seq"], chain["last_seq"]) == (1, 1, len(lines))
    assert (chain["first_ts"], chain["last_ts"]) == (first["ts"], end["ts"])
    assert (chain["prev"], chain["start"]) == (first["prev"], "new")

    intent_event = json.loads(lines[intent - 1])
    stand.audit.write_text("".join(lines[:intent]))
    (op,) = stand.document("audit", "verify", name)["open"]
    assert op.pop("where") == {"file": name, "line": intent}
    assert op.pop("at") == intent_event["ts"]
    assert op == {field: intent_event[field] for field in ("event", "op", "target", "key_hash")}

    stand.audit.write_text("".join(lines[1:]))
    report = stand.document("audit", "verify", name, code=1)
    assert report["first_broken"] == f"{name}:1"
    assert report["problems"][0]["where"] == {"file": name, "line": 1}
    assert report["chains"][0]["start"] == "broken"


def test_an_empty_head_option_is_ignored_with_a_warning(
    stand: Stand,
) -> None:
    stand.call("run", "--once")
    result = stand.call("audit", "verify", str(stand.audit), "--head", "")
    assert result.exit_code == 0
    assert "ignoring an empty --head" in result.stderr
    assert "--ledgers" in result.stderr
