"""The demo's narration: its introduction, legend, announcements, result and next steps."""

import textwrap

from rotator.sandbox.demo.audit_events import SHORT_HASH_LENGTH
from rotator.sandbox.demo.result import DemoResult, pluralize

WIDTH = 79

INTRODUCTION = (
    "Four applications keep calling a simulated OpenRouter while rotator replaces their API keys "
    "every few seconds. No request should fail."
)

EVENT_LEGEND = {
    "adopted": "rotator manages the existing key",
    "created": "a new key exists at OpenRouter",
    "published": "the application can read the key",
    "unused": "the old key gets no more requests",
    "disabled": "the old key no longer works",
    "deleted": "the old key is gone for good",
}
"""The events in the life of a key, in order. Each explanation fits the note column."""

STAGE_LEGEND = "Old keys: grace = still works, drain = until unused, quarantine = disabled"

STAGE_LABELS = {"look": "drain", "disable": "disabling", "delete": "deleting"}
"""The labels for the short intermediate stages of an old key, which the legend does not explain."""

NEXT_STEPS = (
    "Next steps with Vault (service guides: `rotator docs index vault-and-servers`):",
    "  rotator init              find your keys, and write the configuration",
    "  rotator selftest          check rotator against your account",
    "  rotator run               run the daemon",
    "Without Vault, see `rotator docs quickstart`; to practice, `rotator sandbox`.",
)


def describe_crash(target: str, key_hash: str) -> str:
    """Return the announcement that the demo killed the daemon and orphaned a key."""
    return (
        f"CRASH: The demo killed rotator just as OpenRouter created key "
        f"{key_hash[:SHORT_HASH_LENGTH]} for {target}. That key is now orphaned. "
        "The applications keep working."
    )


def describe_recovery(key_hash: str) -> str:
    """Return the announcement that the restarted daemon has deleted the orphaned key."""
    return (
        f"RECOVERY: After its restart, rotator found the orphaned key "
        f"{key_hash[:SHORT_HASH_LENGTH]} and deleted it, without any help from an operator."
    )


def describe_result(result: DemoResult) -> list[str]:
    """Return the lines that report the outcome, with each problem that was found."""
    deleted = sum(target.deleted for target in result.targets)
    retiring = sum(target.retiring for target in result.targets)
    old_keys = f"{pluralize(deleted, 'old key')} deleted, {retiring} still retiring"
    audit = "intact" if result.audit_intact else "broken"
    facts = [
        f"{pluralize(result.rotations, 'rotation')}; {old_keys}",
        f"{pluralize(result.calls, 'request')} from the applications, {result.failed:,} failed",
        f"{pluralize(result.orphans, 'orphaned key')}, audit trail {audit}",
    ]
    if result.lost_key is not None and not result.problems:
        facts.append("rotator was killed during a rotation, and recovered")
    facts += [f"problem: {problem}" for problem in result.problems]
    outcome = "passed" if not result.problems else "interrupted" if result.interrupted else "FAILED"
    lines = [f"Result: {outcome}"]
    for fact in facts:
        lines += textwrap.wrap(fact, WIDTH, initial_indent="  ", subsequent_indent="    ")
    return lines
