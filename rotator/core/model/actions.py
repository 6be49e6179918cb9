"""What a plan consists of: needs, findings and at most one change, as values that can be printed.

Each change has one function in `rotator.engine` that carries it out. If that fails half-way, the
next pass observes and plans again.

The `code` of a need or a change is its released name in ``--json`` output.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from datetime import datetime
from typing import ClassVar, get_args

from rotator.core.keys.model import KeyLimit, NewKeySpec
from rotator.core.ledger.edits import LedgerEdit, MarkCompromised
from rotator.core.ledger.model import Claim
from rotator.core.reasons import ATTENTION_STATES, Reason, TargetState
from rotator.core.target import SecretRef


@dataclass(frozen=True, slots=True)
class NeedSecretValue:
    """The value of the target's field must be read."""

    code: ClassVar[str] = "NeedValue"


@dataclass(frozen=True, slots=True)
class NeedSecretVersions:
    """Older versions of the secret must be read, as far as that can be done."""

    code: ClassVar[str] = "NeedVersions"

    versions: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class NeedKeyLookup:
    """A key must be asked for at OpenRouter (GET)."""

    code: ClassVar[str] = "NeedLook"

    key: str


@dataclass(frozen=True, slots=True)
class NeedKeyListing:
    """A complete listing must be made now."""

    code: ClassVar[str] = "NeedListing"


@dataclass(frozen=True, slots=True)
class NeedServedKeyProbe:
    """The served value must be asked about itself (``GET /key``)."""

    code: ClassVar[str] = "NeedProbe"


ObservationNeed = (
    NeedSecretValue | NeedSecretVersions | NeedKeyLookup | NeedKeyListing | NeedServedKeyProbe
)


@dataclass(frozen=True, slots=True)
class UpdateLedger:
    """Change the ledger, and nothing else."""

    code: ClassVar[str] = "Record"
    pending_text: ClassVar[str] = "update the ledger"
    done_text: ClassVar[str] = ""

    edit: LedgerEdit


@dataclass(frozen=True, slots=True)
class RotateKey:
    """Create a key, prove that it works, publish it, and record that it is served.

    Attributes:
        new_key: what the key is asked for.
        mark_compromised: which keys go at once, if this is an emergency. It is written with the claim.
    """

    code: ClassVar[str] = "Rotate"
    pending_text: ClassVar[str] = "rotate"
    done_text: ClassVar[str] = "rotated"

    claim: Claim
    new_key: NewKeySpec
    mark_compromised: MarkCompromised | None = None


@dataclass(frozen=True, slots=True)
class RollBackKey:
    """Serve an old key again: `claim.key`.

    Attributes:
        claim: what it is done under.
        version: the version of the secret that holds the key's value.
        enable: whether the key is disabled.
    """

    code: ClassVar[str] = "RollBack"
    pending_text: ClassVar[str] = "serve the old key again"
    done_text: ClassVar[str] = ""

    claim: Claim
    version: int
    enable: bool


@dataclass(frozen=True, slots=True)
class DisableOldKey:
    """Disable an old key: `claim.key`, which was served at `secret`."""

    code: ClassVar[str] = "Disable"
    pending_text: ClassVar[str] = "disable the old key"
    done_text: ClassVar[str] = "disabled an old key"

    claim: Claim
    secret: SecretRef


@dataclass(frozen=True, slots=True)
class DeleteOldKey:
    """Delete a disabled key: `claim.key`, which was served at `secret`."""

    code: ClassVar[str] = "Delete"
    pending_text: ClassVar[str] = "delete the old key"
    done_text: ClassVar[str] = "deleted an old key"

    claim: Claim
    secret: SecretRef


@dataclass(frozen=True, slots=True)
class EnableServedKey:
    """Enable the served key, which rotator itself had disabled. This needs no claim."""

    code: ClassVar[str] = "Enable"
    pending_text: ClassVar[str] = "enable the served key"
    done_text: ClassVar[str] = "enabled the served key"

    key: str


@dataclass(frozen=True, slots=True)
class SetKeyLimit:
    """Set what a key of the target may spend. This needs no claim."""

    code: ClassVar[str] = "SetLimit"
    pending_text: ClassVar[str] = "change the limit of a key"
    done_text: ClassVar[str] = "changed the limit of a key"

    key: str
    limit: KeyLimit


@dataclass(frozen=True, slots=True)
class DeactivateKey:
    """Disable a key of a paused target, served or not: `claim.key`."""

    code: ClassVar[str] = "SwitchOff"
    pending_text: ClassVar[str] = "disable a key"
    done_text: ClassVar[str] = "disabled a key"

    claim: Claim


@dataclass(frozen=True, slots=True)
class WithdrawField:
    """Remove the field of a target that has ended from its secret."""

    code: ClassVar[str] = "Withdraw"
    pending_text: ClassVar[str] = "remove the key from Vault"
    done_text: ClassVar[str] = "removed the key from Vault"

    claim: Claim


@dataclass(frozen=True, slots=True)
class RunHooks:
    """Run the hooks for the served key. This needs no claim: to run twice does no harm."""

    code: ClassVar[str] = "Announce"
    pending_text: ClassVar[str] = "run the hooks"
    done_text: ClassVar[str] = ""

    key: str


@dataclass(frozen=True, slots=True)
class FenceSecret:
    """Write the secret again unchanged, so that a late publish fails; then record something."""

    code: ClassVar[str] = "Fence"
    pending_text: ClassVar[str] = "write the secret again"
    done_text: ClassVar[str] = ""

    claim: Claim
    edit: LedgerEdit


@dataclass(frozen=True, slots=True)
class RecoverClaim:
    """End the claim of a process that died or hangs.

    Attributes:
        claim: the change that it had begun.
        edit: what is true now.
        fence: whether the secret is written again unchanged before, so that a late publish fails.
    """

    code: ClassVar[str] = "Settle"
    pending_text: ClassVar[str] = "repair an interrupted change"
    done_text: ClassVar[str] = ""

    claim: Claim
    edit: LedgerEdit
    fence: bool = False


Action = (
    UpdateLedger
    | RotateKey
    | RollBackKey
    | EnableServedKey
    | DisableOldKey
    | DeleteOldKey
    | SetKeyLimit
    | DeactivateKey
    | WithdrawField
    | FenceSecret
    | RecoverClaim
    | RunHooks
)
"""Each says in a few words what is to do, and what was done ("" if that is not worth telling)."""


def summarize_actions(executed: Collection[type[Action]]) -> str:
    """Return a few words on the actions that were executed, or "" if only the ledger was changed."""
    return ", ".join(
        kind.done_text for kind in get_args(Action) if kind.done_text and kind in executed
    )


@dataclass(frozen=True, slots=True)
class Finding:
    """Something about a target that a person should see.

    Attributes:
        reason: a stable code.
        detail: one line of particulars, may be empty.
        key: hash of the key concerned, where there is one.
        is_expected: whether that is as it should be here, whatever the reason says of other targets.
    """

    reason: Reason
    detail: str = ""
    key: str | None = None
    is_expected: bool = False

    @property
    def state(self) -> TargetState | None:
        """How the target is because of it."""
        return None if self.is_expected else self.reason.state

    @property
    def attention(self) -> bool:
        """Whether a person must act."""
        return self.state in ATTENTION_STATES

    @property
    def sentence(self) -> str:
        """The reason's meaning, with the particulars."""
        return self.reason.describe(self.detail)


@dataclass(frozen=True, slots=True)
class Plan:
    """What to do about one target now.

    Attributes:
        reason: why this is done, or why nothing is.
        action: what to do, or None.
        needs: what must be observed before anything can be planned.
        findings: what a person should see.
        wake_at: when to look again at the latest, by the local clock; None for "no time set".
        urgent: whether this goes before other targets' work.
    """

    reason: Reason
    action: Action | None = None
    needs: tuple[ObservationNeed, ...] = ()
    findings: tuple[Finding, ...] = ()
    wake_at: datetime | None = None
    urgent: bool = False

    @classmethod
    def from_blocker(cls, finding: Finding, wake_at: datetime | None = None) -> Plan:
        """Return the plan that does nothing, and says why."""
        return cls(finding.reason, findings=(finding,), wake_at=wake_at)

    @property
    def has_complete_findings(self) -> bool:
        """Whether it says all that is to be seen. What comes after a change is not known before."""
        return not (self.action or self.needs) and self.reason is not Reason.CLAIMED
