"""The `Command` class that 0.4.1 exported from `rotator.engine.commands`.

rotator itself does not use this module: it calls the functions in `rotator.engine.operations`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from datetime import datetime

from rotator.core.model.outcome import Outcome
from rotator.core.model.request import OperatorRequest
from rotator.core.target import Target
from rotator.engine.context import Context
from rotator.engine.operations.adopt import adopt_key
from rotator.engine.operations.customers import (
    apply_customer_settings,
    clear_manual_suspension,
    resume_customer,
)
from rotator.engine.operations.emergency import stop_leak
from rotator.engine.operations.hold import is_backing_off, place_hold, release_hold
from rotator.engine.operations.operation import Operation
from rotator.engine.operations.retire import retire_keys
from rotator.engine.operations.rollback import roll_back_key
from rotator.engine.operations.rotate import rotate_key
from rotator.engine.operations.suspend import suspend_customer


class Command:
    """The interface of 0.4.1 to the operations on one target. Each method only delegates."""

    def __init__(
        self,
        context: Context,
        target: Target,
        *,
        by: str,
        limit: float,
        tell: Callable[[str], None] = lambda _: None,
    ) -> None:
        """Start the timeout. See `Operation` for `by` (operator), `limit` and `tell` (progress)."""
        self._operation = Operation.start(
            context, target, operator=by, timeout=limit, on_progress=tell
        )

    @property
    def name(self) -> str:
        """The target's name."""
        return self._operation.name

    def rotate(self, demand: OperatorRequest, *, reads_newer: bool = False) -> Outcome:
        """Replace the served key, and return the outcome; see `rotate_key`."""
        return rotate_key(self._operation, demand, allow_newer_ledgers=reads_newer)

    def stop_leak(self, key: str) -> Outcome:
        """Replace and disable one leaked key, and return the outcome; see `stop_leak`."""
        return stop_leak(self._operation, key)

    def roll_back(self, prefix: str | None) -> Outcome:
        """Publish an old key again, and return the outcome; see `roll_back_key`."""
        return roll_back_key(self._operation, prefix)

    def retire(self, prefix: str | None) -> Outcome:
        """Disable old keys now, and return the outcome; see `retire_keys`."""
        return retire_keys(self._operation, prefix)

    def adopt(self) -> Outcome:
        """Start managing the served key, and return the outcome; see `adopt_key`."""
        return adopt_key(self._operation)

    def hold(self, why: str, until: datetime | None = None) -> Outcome:
        """Put the target on hold, and return the outcome; see `place_hold`."""
        return place_hold(self._operation, why, until)

    def release(self, *, follow: bool = False) -> Outcome:
        """End the target's hold, and return the outcome; see `release_hold`."""
        return release_hold(self._operation, apply_settings=follow)

    def only_failed(self) -> bool:
        """Return whether the target has a failure to retry and no hold; see `is_backing_off`."""
        return is_backing_off(self._operation)

    def follow_settings(self) -> Outcome:
        """Apply the customer's settings, and return the outcome; see `apply_customer_settings`."""
        return apply_customer_settings(self._operation)

    def suspend(self, *, listed: bool = True, lock: bool = False) -> Outcome:
        """Suspend the customer, and return the outcome; see `suspend_customer`."""
        return suspend_customer(self._operation, listed=listed, lock=lock)

    def resume(self, beside: Iterable[str] = ()) -> Outcome:
        """End the customer's manual suspension, and return the outcome; see `resume_customer`."""
        return resume_customer(self._operation, beside)

    def let_settings_count(self, beside: Iterable[str], *, resumes: bool = False) -> None:
        """Call `clear_manual_suspension`."""
        clear_manual_suspension(self._operation, beside, resume=resumes)
