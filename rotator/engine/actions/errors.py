"""The error that ends an action."""

from rotator.core.ledger.edits import LedgerEdit
from rotator.core.model.backoff import FailureCause
from rotator.core.reasons import Reason
from rotator.errors import RotatorError


class ActionFailedError(RotatorError):
    """An action stopped before it was complete. The next plan decides how to continue.

    Attributes:
        reason: the stable reason code.
        cause: the reason, with its detail and the delay before a retry.
        closing_edit: the ledger edit that releases the claim and records what is known to have
            happened. If it is None, the claim stays until it expires, because a request may still
            take effect.
        is_expected: whether this is a normal event, such as a lost race, and not a failure to
            record and back off from.
    """

    reason: Reason

    def __init__(
        self,
        reason: Reason,
        detail: str = "",
        *,
        retry_after: float | None = None,
        closing_edit: LedgerEdit | None = None,
        is_expected: bool = False,
    ) -> None:
        super().__init__(f"{reason}: {detail}" if detail else str(reason))
        self.reason = reason
        self.cause = FailureCause(reason, detail, retry_after)
        self.closing_edit = closing_edit
        self.is_expected = is_expected
