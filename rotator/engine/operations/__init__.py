"""What an operator asks for, done in the operator's own process by the functions of the daemon.

The claim in a target's ledger keeps processes apart. So a command works without a daemon, beside
one, and beside several; if another process is changing the target, it waits for the end of that.
"""

from __future__ import annotations

from rotator.engine.operations.command import Command
from rotator.engine.operations.outcome import Outcome, Verdict, why_of
from rotator.engine.operations.rollback_retire import UnknownKey, whole_hash
from rotator.engine.operations.rotate import hurried

__all__ = ["Command", "Outcome", "UnknownKey", "Verdict", "hurried", "whole_hash", "why_of"]
