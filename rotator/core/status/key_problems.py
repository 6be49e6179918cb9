"""Decides from a target's status whether its applications get a key that they can rely on."""

from rotator.core.model.actions import Finding, Plan
from rotator.core.planner.drift import MISSING_KEY_ADVICE
from rotator.core.reasons import Reason, TargetState
from rotator.core.status.target_status import TargetStatus
from rotator.core.target import AccessState
from rotator.structs import Frozen


class KeyProblem(Frozen):
    """A problem with a target's key, and the next step. Unless it is a failure, the key works."""

    detail: str
    advice: str
    is_failure: bool = True


def find_key_problem(
    status: TargetStatus, plan: Plan, *, has_working_key: bool | None
) -> KeyProblem | None:
    """Return the most serious problem with the key that a target's applications get, or None.

    A rejected or missing key, a management key or an empty field is a failure. A compromised or
    expiring key that still works is not.

    Args:
        has_working_key: whether the field has a working key, whatever the ledger says, or None if
            that is unknown.
    """
    name = status.target.name
    served = status.served
    status_hint = f"`rotator status {name}` shows details"
    has_next_step = plan.action is not None or plan.needs
    if status.is_key_missing:
        return KeyProblem(f"{name}: {Reason.WRONG_ACCOUNT.meaning}", MISSING_KEY_ADVICE)
    if status.state is TargetState.REFUSED:
        rejection = next(
            finding for finding in status.findings if finding.state is TargetState.REFUSED
        )
        hint = "`rotator run --once` fixes it now" if has_next_step else rejection.detail
        return KeyProblem(
            f"{name}: {_explain_rejection(status, plan, rejection)}", hint or status_hint
        )
    foreign = status.ledger.foreign if status.ledger is not None else None
    if foreign is not None and foreign.manages:
        detail = (
            f"the value of {name} is a management key: anyone who can read it can delete all keys"
        )
        return KeyProblem(detail, f"`rotator status {name}` shows how to fix it")
    if status.state is TargetState.UNREADABLE and has_working_key is False:
        detail = f"{name}: its key does not work, and rotator cannot read the target's ledger"
        return KeyProblem(detail, status_hint)
    if _lacks_key(status) and not has_working_key:
        hint = "`rotator run --once` creates a key" if has_next_step else status_hint
        return KeyProblem(f"{name}: its field is empty, so applications get no key", hint)
    if _serves_working_leaked_key(status):
        detail = f"{name}: its served key is compromised, and is not replaced yet"
        hint = f"`rotator rotate {name} --compromised` replaces it; `rotator leaked` revokes it even without a replacement"
        return KeyProblem(detail, hint, is_failure=False)
    if plan.reason is Reason.EXPIRING and served and (expires_at := served.expires_at):
        detail = f"{name}: its key expires on {expires_at:%Y-%m-%d at %H:%M} UTC, and is not replaced yet"
        return KeyProblem(detail, "`rotator run --once` replaces it now", is_failure=False)
    return None


def _explain_rejection(status: TargetStatus, plan: Plan, rejection: Finding) -> str:
    """Return why OpenRouter rejects the key that a target's applications get."""
    cause = rejection.reason.meaning if rejection in plan.findings else status.consumer_impact
    put_back = status.ledger.put_back if status.ledger is not None else None
    if put_back is not None and put_back.hash == rejection.key:
        cause += f" It is an old key that was written back into {status.target.secret}."
    return cause


def _lacks_key(status: TargetStatus) -> bool:
    """Return whether an active target's ledger has neither a served key nor a foreign value."""
    is_empty = status.ledger is not None and status.served is None and status.ledger.foreign is None
    return is_empty and status.target.access is AccessState.ACTIVE


def _serves_working_leaked_key(status: TargetStatus) -> bool:
    is_put_back = any(finding.reason is Reason.PUT_BACK_COMPROMISED for finding in status.findings)
    is_leaked = status.served is not None and (is_put_back or status.served.compromised)
    return is_leaked and not status.rejections
