"""Engine harnesses whose key has guardrails, policies, tags and allowlists."""

from copy import replace
from datetime import timedelta

from rotator.core.keys.attachments import LISTABLE_KINDS, Attachment, AttachmentKind
from rotator.core.keys.model import NewKeySpec
from rotator.core.model.request import OperatorRequest
from rotator.core.planner.plan import plan_target
from rotator.core.reasons import Reason
from rotator.core.target import KeySettings, KeyTag
from rotator.engine.observation.observe import observe
from tests.support.engine.harness import PATH, POLICY, EngineHarness, target
from tests.support.engine.invariants import FIELD
from tests.support.fakes.faults import Kind

STRICT, OTHER = "2c5b0b8e-7d3c-4f0e-9a51-6d1f5a0c7e42", "7b3b1c9e-4c2f-4a5e-9a53-0d7d5a1f9f10"

GUARDRAIL = Attachment(AttachmentKind.GUARDRAIL, STRICT)
LISTS = {Attachment(kind, f"{kind}-1") for kind in AttachmentKind if kind.is_allowlist}
ALL: set[Attachment] = {GUARDRAIL, *LISTS}
HOUR = timedelta(hours=1)
ROTATE_NOW, LEAKED = OperatorRequest(), OperatorRequest(compromised=True)

READS = (*(f"{kind}s" for kind in LISTABLE_KINDS), "policies", "assignment")


BUDGET = Attachment(AttachmentKind.BUDGET_POLICY, "five-dollars")
MODELS = Attachment(AttachmentKind.MODEL_AVAILABILITY_POLICY, "approved-models")
MIRROR = Attachment(AttachmentKind.MODERATION_POLICY, "synced-filters")
REPLACED_MIRROR = Attachment(AttachmentKind.BUDGET_POLICY, "synced-budget")
TAGS = (KeyTag("team", "search"), KeyTag("production"))


def adopted_harness(*places: Attachment) -> EngineHarness:
    """Return a harness that has adopted a console key with the given attachments."""
    harness = EngineHarness()
    created = harness.account.make(NewKeySpec("made long ago", limit=50.0, limit_reset="daily"))
    harness.account.lists = {kind: frozenset() for kind in LISTS}
    set_attachments(harness, created.key.hash, *places)
    harness.vault.put(PATH, {"OTHER": "stays", FIELD: created.secret.reveal()})
    harness.run()
    return harness


def set_attachments(harness: EngineHarness, key: str, *places: Attachment) -> None:
    """Replace a key's attachments out of band."""
    detach_all(harness, key)
    for attachment in places:
        if attachment.kind.is_allowlist:
            harness.account.lists[attachment] |= {key}
        elif attachment.kind.is_policy:
            harness.account.policies[attachment] = harness.account.policies.get(
                attachment, frozenset()
            ) | {key}
        else:
            harness.account.guardrails[key] = attachment.id


def detach_all(harness: EngineHarness, key: str) -> None:
    harness.account.guardrails.pop(key, None)
    for place, listed in harness.account.lists.items():
        harness.account.lists[place] = listed - {key}
    for policy, assigned in harness.account.policies.items():
        harness.account.policies[policy] = assigned - {key}


def served_hash(harness: EngineHarness) -> str:
    key_hash = harness.served_hash()
    assert key_hash is not None
    return key_hash


def attachments_of(harness: EngineHarness, key: str | None = None) -> set[Attachment]:
    """Return the attachments of a key, by default of the served key."""
    key, guardrails = key or served_hash(harness), harness.account.guardrails
    attachments = (
        {Attachment(AttachmentKind.GUARDRAIL, guardrails[key])} if key in guardrails else set()
    )
    attachments |= harness.account.policies_of(key)
    return attachments | {place for place, listed in harness.account.lists.items() if key in listed}


def run_emergency(harness: EngineHarness) -> None:
    """Run an emergency rotation, as if the target's keys had leaked."""
    harness.exempt_keys.update(harness.account.keys)
    harness.run(request=LEAKED)


def attention_findings(harness: EngineHarness) -> set[Reason]:
    """Return the findings that need attention, as a separate `status` process sees them."""
    observation = observe(
        harness.start_process("status").context, harness.targets[0], may_read_values=False
    )
    return {
        finding.reason
        for finding in plan_target(observation.snapshot).findings
        if finding.attention
    }


def fail_calls(harness: EngineHarness, *calls: str, kind: Kind = Kind.ERROR) -> None:
    harness.faults.choose = lambda _, name, __: kind if name in calls else None


def harness_with_guardrail(
    guardrail: str | None, harness: EngineHarness | None = None
) -> EngineHarness:
    """Configure a guardrail for the target of `harness` or of a new harness, and return it."""
    key = KeySettings(limit=5.0, limit_reset="daily", guardrail=guardrail)
    soon = replace(POLICY, grace=HOUR / 10, quarantine=HOUR / 10)
    if harness is None:
        harness = EngineHarness(targets=(target(key=key, policy=soon),))
        harness.vault.on_write = lambda _: None
    harness.targets = (target(key=key, policy=soon),)
    harness.run()
    return harness


def harness_with_all_attachments() -> EngineHarness:
    """Return a harness whose key has tags, allowlists, policies and a mirrored guardrail."""
    harness = adopted_harness(*ALL, BUDGET, MODELS, MIRROR)
    harness.account.policies[REPLACED_MIRROR] = frozenset()
    harness.account.mirrors[STRICT] = frozenset({MIRROR, REPLACED_MIRROR})
    harness.account.change(served_hash(harness), tags=TAGS)
    return harness


def recover(harness: EngineHarness) -> None:
    harness.faults.choose = lambda *_: None
    harness.run_for(2 * HOUR)
