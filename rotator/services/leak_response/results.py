"""The result of a leak response for each candidate in the input."""

from enum import StrEnum

from rotator.core.keys.leak_response import LeakAssessment
from rotator.core.model.outcome import Outcome
from rotator.services.leak_response.candidates import KeyCandidate
from rotator.structs import Frozen


class KeyVerdict(StrEnum):
    """The final state of one candidate: the ``verdict`` of ``leaked --json``."""

    REJECTED = "rejected"
    PROPAGATING = "propagating"
    NOT_STOPPED = "not_stopped"
    UNIDENTIFIED = "unidentified"
    NOT_CHECKED = "not_checked"
    NO_MATCH = "no_match"


class StopResult(Frozen):
    """The result of the attempt to stop one key.

    Attributes:
        stopped: whether the key is disabled or deleted, or is rejected anyway.
        detail: what the operator should know or do.
        needs_attention: whether the operator has to act.
        replaced: the outcomes of the targets that got a new key.
        targets_without_key: the targets whose applications may have no working key now.
        propagation_seconds: for how long OpenRouter may still accept the stopped key.
        interrupted: whether the operator interrupted the command at this key's confirmation.
        unreplaced: the outcome of a target for which the key was only an old key. Its files may
            still have that key.
        deleted: whether the key was deleted.
    """

    stopped: bool
    detail: str = ""
    needs_attention: bool = False
    replaced: tuple[Outcome, ...] = ()
    targets_without_key: tuple[str, ...] = ()
    propagation_seconds: float = 0.0
    interrupted: bool = False
    unreplaced: tuple[Outcome, ...] = ()
    deleted: bool = False

    @property
    def affected(self) -> tuple[Outcome, ...]:
        """The outcomes of all targets whose applications may have the key."""
        return (*self.replaced, *self.unreplaced)

    @property
    def is_rejected(self) -> bool:
        """Whether OpenRouter rejects the key now."""
        return self.stopped and not self.propagation_seconds


class KeyResult(Frozen):
    """A candidate that was identified as a key.

    Attributes:
        label: the masked key or the start of its hash, which is safe to print.
        incidental: whether the key appeared only as a hash, in an input that has other keys.
    """

    label: str
    key: KeyCandidate
    leak: LeakAssessment
    stop: StopResult
    incidental: bool = False

    @property
    def verdict(self) -> KeyVerdict:
        if self.stop.propagation_seconds:
            return KeyVerdict.PROPAGATING
        return KeyVerdict.REJECTED if self.stop.stopped else KeyVerdict.NOT_STOPPED


class UnresolvedCandidate(Frozen):
    """A candidate that was not identified as a key, so nothing was changed for it.

    Attributes:
        unauthorized: whether the lookup failed because rotator's own credential was rejected.
    """

    label: str
    verdict: KeyVerdict
    detail: str
    unauthorized: bool = False


CandidateResult = KeyResult | UnresolvedCandidate


class LeakReport(Frozen):
    """The result of a leak response.

    Attributes:
        results: the final result for each key and each other candidate.
        rechecked: those of `results` that were still propagating when they were first reported.
    """

    results: tuple[CandidateResult, ...]
    rechecked: tuple[KeyResult, ...]
