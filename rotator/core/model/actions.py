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

from rotator.core.keys.model import KeyLimit, NewKey
from rotator.core.ledger.edits import Edit, Leaked
from rotator.core.ledger.model import Claim
from rotator.core.reasons import NEEDS_A_PERSON, Reason, State
from rotator.core.target import SecretRef


@dataclass(frozen=True, slots=True)
class NeedValue:
    """The value of the target's field must be read."""

    code: ClassVar[str] = "NeedValue"


@dataclass(frozen=True, slots=True)
class NeedVersions:
    """Older versions of the secret must be read, as far as that can be done."""

    code: ClassVar[str] = "NeedVersions"

    versions: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class NeedLook:
    """A key must be asked for at OpenRouter (GET)."""

    code: ClassVar[str] = "NeedLook"

    key: str


@dataclass(frozen=True, slots=True)
class NeedListing:
    """A complete listing must be made now."""

    code: ClassVar[str] = "NeedListing"


@dataclass(frozen=True, slots=True)
class NeedProbe:
    """The served value must be asked about itself (``GET /key``)."""

    code: ClassVar[str] = "NeedProbe"


Need = NeedValue | NeedVersions | NeedLook | NeedListing | NeedProbe


@dataclass(frozen=True, slots=True)
class Record:
    """Change the ledger, and nothing else."""

    code: ClassVar[str] = "Record"
    to_do: ClassVar[str] = "update the ledger"
    done: ClassVar[str] = ""

    edit: Edit


@dataclass(frozen=True, slots=True)
class Rotate:
    """Create a key, prove that it works, publish it, and record that it is served.

    Attributes:
        new: what the key is asked for.
        leaked: which keys go at once, if this is an emergency. It is written with the claim.
    """

    code: ClassVar[str] = "Rotate"
    to_do: ClassVar[str] = "rotate"
    done: ClassVar[str] = "rotated"

    claim: Claim
    new: NewKey
    leaked: Leaked | None = None


@dataclass(frozen=True, slots=True)
class RollBack:
    """Serve an old key again: `claim.key`.

    Attributes:
        claim: what it is done under.
        version: the version of the secret that holds the key's value.
        enable: whether the key is disabled.
    """

    code: ClassVar[str] = "RollBack"
    to_do: ClassVar[str] = "serve the old key again"
    done: ClassVar[str] = ""

    claim: Claim
    version: int
    enable: bool


@dataclass(frozen=True, slots=True)
class Disable:
    """Disable an old key: `claim.key`, which was served at `secret`."""

    code: ClassVar[str] = "Disable"
    to_do: ClassVar[str] = "disable the old key"
    done: ClassVar[str] = "disabled an old key"

    claim: Claim
    secret: SecretRef


@dataclass(frozen=True, slots=True)
class Delete:
    """Delete a disabled key: `claim.key`, which was served at `secret`."""

    code: ClassVar[str] = "Delete"
    to_do: ClassVar[str] = "delete the old key"
    done: ClassVar[str] = "deleted an old key"

    claim: Claim
    secret: SecretRef


@dataclass(frozen=True, slots=True)
class Enable:
    """Enable the served key, which rotator itself had disabled. This needs no claim."""

    code: ClassVar[str] = "Enable"
    to_do: ClassVar[str] = "enable the served key"
    done: ClassVar[str] = "enabled the served key"

    key: str


@dataclass(frozen=True, slots=True)
class SetLimit:
    """Set what a key of the target may spend. This needs no claim."""

    code: ClassVar[str] = "SetLimit"
    to_do: ClassVar[str] = "change the limit of a key"
    done: ClassVar[str] = "changed the limit of a key"

    key: str
    limit: KeyLimit


@dataclass(frozen=True, slots=True)
class SwitchOff:
    """Disable a key of a paused target, served or not: `claim.key`."""

    code: ClassVar[str] = "SwitchOff"
    to_do: ClassVar[str] = "disable a key"
    done: ClassVar[str] = "disabled a key"

    claim: Claim


@dataclass(frozen=True, slots=True)
class Withdraw:
    """Remove the field of a target that has ended from its secret."""

    code: ClassVar[str] = "Withdraw"
    to_do: ClassVar[str] = "remove the key from Vault"
    done: ClassVar[str] = "removed the key from Vault"

    claim: Claim


@dataclass(frozen=True, slots=True)
class Announce:
    """Run the hooks for the served key. This needs no claim: to run twice does no harm."""

    code: ClassVar[str] = "Announce"
    to_do: ClassVar[str] = "run the hooks"
    done: ClassVar[str] = ""

    key: str


@dataclass(frozen=True, slots=True)
class Fence:
    """Write the secret again unchanged, so that a late publish fails; then record something."""

    code: ClassVar[str] = "Fence"
    to_do: ClassVar[str] = "write the secret again"
    done: ClassVar[str] = ""

    claim: Claim
    then: Edit


@dataclass(frozen=True, slots=True)
class Settle:
    """End the claim of a process that died or hangs.

    Attributes:
        claim: the change that it had begun.
        then: what is true now.
        fence: whether the secret is written again unchanged before, so that a late publish fails.
    """

    code: ClassVar[str] = "Settle"
    to_do: ClassVar[str] = "repair an interrupted change"
    done: ClassVar[str] = ""

    claim: Claim
    then: Edit
    fence: bool = False


Change = (
    Record
    | Rotate
    | RollBack
    | Enable
    | Disable
    | Delete
    | SetLimit
    | SwitchOff
    | Withdraw
    | Fence
    | Settle
    | Announce
)
"""Each says in a few words what is to do, and what was done ("" if that is not worth telling)."""


def summarize_actions(executed: Collection[type[Change]]) -> str:
    """Return a few words on the actions that were executed, or "" if only the ledger was changed."""
    return ", ".join(kind.done for kind in get_args(Change) if kind.done and kind in executed)


@dataclass(frozen=True, slots=True)
class Finding:
    """Something about a target that a person should see.

    Attributes:
        reason: a stable code.
        detail: one line of particulars, may be empty.
        key: hash of the key concerned, where there is one.
        expected: whether that is as it should be here, whatever the reason says of other targets.
    """

    reason: Reason
    detail: str = ""
    key: str | None = None
    expected: bool = False

    @property
    def state(self) -> State | None:
        """How the target is because of it."""
        return None if self.expected else self.reason.state

    @property
    def attention(self) -> bool:
        """Whether a person must act."""
        return self.state in NEEDS_A_PERSON

    @property
    def sentence(self) -> str:
        """The reason's meaning, with the particulars."""
        return self.reason.because(self.detail)


@dataclass(frozen=True, slots=True)
class Plan:
    """What to do about one target now.

    Attributes:
        reason: why this is done, or why nothing is.
        change: what to do, or None.
        needs: what must be observed before anything can be planned.
        findings: what a person should see.
        wake_at: when to look again at the latest, by the local clock; None for "no time set".
        urgent: whether this goes before other targets' work.
    """

    reason: Reason
    change: Change | None = None
    needs: tuple[Need, ...] = ()
    findings: tuple[Finding, ...] = ()
    wake_at: datetime | None = None
    urgent: bool = False

    @classmethod
    def stopped_by(cls, finding: Finding, wake_at: datetime | None = None) -> Plan:
        """Return the plan that does nothing, and says why."""
        return cls(finding.reason, findings=(finding,), wake_at=wake_at)

    @property
    def is_whole(self) -> bool:
        """Whether it says all that is to be seen. What comes after a change is not known before."""
        return not (self.change or self.needs) and self.reason is not Reason.CLAIMED
