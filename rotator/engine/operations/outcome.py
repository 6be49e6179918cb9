"""Builds the `Outcome` of an operation from the reconciler's reports."""

from __future__ import annotations

from rotator.core.ledger.model import Ledger, Removal
from rotator.core.model.actions import Finding
from rotator.core.model.outcome import Outcome, Verdict
from rotator.core.model.request import Demand
from rotator.core.reasons import NO_NEW_KEY, Reason
from rotator.engine.observation.observe import secret_of
from rotator.engine.operations.operation import Operation
from rotator.engine.reconcile import Report
from rotator.errors import ServiceError

NON_RETRYABLE = NO_NEW_KEY | {
    Reason.NOT_AS_ORDERED,
    Reason.REFUSED,
    Reason.UNAUTHORISED,
    Reason.AUDIT_UNAVAILABLE,
}
"""Failures that end an operation, because an immediate retry would fail in the same way."""


def confirm_published(
    operation: Operation, report: Report | None, ledger: Ledger, old: str | None, verdict: Verdict
) -> Outcome:
    """Check that the secret contains the ledger's served key, and return the outcome.

    The secret is read again only if the report does not contain its value.

    Args:
        old: hash of the key that was served before the operation.
        verdict: the result code if the check passes. Otherwise the outcome is a failure.
    """
    context, target, served = operation.context, operation.target, ledger.served
    assert served is not None  # callers only ask about a ledger that has a served key

    def unconfirmed(reason: Reason, detail: str) -> Outcome:
        return Outcome(target.name, Verdict.FAILED, old, served.hash, None, reason, detail)

    observed = report.snapshot.secret if report is not None and report.snapshot else None
    if observed is not None and observed.value is not None:
        version, digest = observed.version, observed.value.sha256
    else:
        try:
            secret = context.secrets.read(target.secret.path)
        except ServiceError as error:
            detail = f"done, but the secret could not be read back: {error}"
            return unconfirmed(Reason.UNAVAILABLE, detail)
        value = secret_of(secret.fields, target.secret)
        version, digest = secret.version, value.sha256() if value is not None else None
    if digest != served.value_sha256:
        detail = f"done, but version {version} of the secret already holds another value"
        return unconfirmed(Reason.FIELD_CHANGED, detail)
    failure, detail = ledger.failure, ""
    if failure is not None and failure.reason is Reason.HOOK_FAILED:
        detail = failure.reason.because(failure.detail)
    if served.unguarded:
        detail = f"{detail} {Reason.UNGUARDED.meaning}".strip()
    detail = " ".join((detail, *context.fleet.inheritance.pop_warnings(target.name))).strip()
    previous = ledger.entry(old or "")
    has_grace = previous is not None and previous.removal is Removal.AFTER_GRACE
    until = previous.since + target.policy.grace if previous and has_grace else None
    return Outcome(target.name, verdict, old, served.hash, version, detail=detail, until=until)


def failure_outcome(operation: Operation, report: Report, old: str | None = None) -> Outcome:
    """Return the outcome of an operation that ends because of the report's failure or finding."""
    reason = report.failure.reason if report.failure is not None else None
    return Outcome(operation.name, Verdict.FAILED, old, reason=reason, detail=why_of(report))


def finding_outcome(operation: Operation, finding: Finding, old: str | None = None) -> Outcome:
    """Return the outcome of an operation that a finding prevents."""
    verdict = Verdict.ATTENTION if finding.attention else Verdict.FAILED
    return Outcome(operation.name, verdict, old, reason=finding.reason, detail=finding.sentence)


def baseline_key(demand: Demand | None) -> str | None:
    """Return the hash of the key that was served when the operation first read the ledger."""
    return demand.before.served if demand is not None and demand.before is not None else None


def why_of(report: Report) -> str:
    """Return one line that says what kept a reconcile from making progress."""
    if report.put_off:
        return report.put_off
    if report.failure is not None:
        return report.failure.reason.because(report.failure.detail)
    plan = report.plan
    if plan is None:
        return "nothing could be observed"
    return plan.findings[0].sentence if plan.findings else plan.reason.meaning
