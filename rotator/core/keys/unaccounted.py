"""Keys near a target that rotator does not manage, and their summary.

Each case can be intended, so these keys are only named: they change no plan and no exit code.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from enum import StrEnum

from rotator.core.formatting import format_names, short_hash

_MAX_GROUPS = 5
_MAX_KEYS_IN_GROUP = 5


class UnaccountedCause(StrEnum):
    """Why rotator does not manage a key."""

    IN_FILE = "in_file"
    LEDGER_MISSING = "ledger_missing"
    LEDGER_UNREADABLE = "ledger_unreadable"
    POLICY_INCOMPLETE = "policy_incomplete"


_DESCRIPTIONS = {
    UnaccountedCause.IN_FILE: (
        "enabled and in {detail}, a file of {target}, but owned by no target"
    ),
    UnaccountedCause.LEDGER_MISSING: ("enabled and created for {target}, which has no ledger"),
    UnaccountedCause.LEDGER_UNREADABLE: (
        "enabled and created for {target}, whose ledger cannot be read: {detail}"
    ),
    UnaccountedCause.POLICY_INCOMPLETE: (
        "waiting to be retired, but {target} is no longer in this configuration or its Vault policy"
    ),
}


@dataclass(frozen=True, slots=True)
class UnaccountedKeys:
    """The keys of one target that have the same cause.

    Attributes:
        detail: the file's path, why the ledger is unreadable, or "".
        policy_lines: the lines that the Vault policy lacks for the target.
        has_marker: for keys in a file, whether this installation created any of them.
    """

    cause: UnaccountedCause
    target: str
    hashes: tuple[str, ...]
    detail: str = ""
    policy_lines: tuple[str, ...] = ()
    has_marker: bool = False

    def describe(self) -> str:
        """Return why rotator does not manage the keys, and the next step if a safe one is known."""
        text = _DESCRIPTIONS[self.cause].format(target=self.target, detail=self.detail)
        if self.cause is UnaccountedCause.LEDGER_MISSING:
            return (
                f"{text}. If a restore of the store has lost {self.target}, add it again. "
                f"If {self.target} is no longer needed, run `rotator keys disable KEY`."
            )
        if self.has_marker:
            return (
                f"{text}. If the store was restored from an older copy, the application still "
                f"needs its key: follow the advice of `rotator status {self.target}`."
            )
        if self.cause is UnaccountedCause.IN_FILE:
            return (
                f"{text}. If nothing should use such a key, delete it from the file, restart the "
                "application, and then run `rotator keys disable KEY`."
            )
        return f"{text}."


@dataclass(frozen=True, slots=True)
class UnaccountedReport:
    """The result of a search for unaccounted keys.

    Attributes:
        gaps: what could not be searched, and why.
        denials: the denied listings that may hide a key. Unlike gaps, they can be permanent in a
            healthy installation, so the summary has them only on request.
    """

    groups: tuple[UnaccountedKeys, ...] = ()
    gaps: tuple[str, ...] = ()
    denials: tuple[str, ...] = ()

    def summarize(self, *, show_all: bool = False, show_denials: bool = False) -> Iterator[str]:
        """Yield the lines of the summary, which is empty if there is nothing to report."""
        shown = self.groups if show_all else self.groups[:_MAX_GROUPS]
        if shown:
            yield "Unaccounted keys, which applications may be using:"
        for group in shown:
            limit = len(group.hashes) if show_all else _MAX_KEYS_IN_GROUP
            keys = format_names([short_hash(key_hash) for key_hash in group.hashes], limit)
            yield f"  {keys}: {group.describe()}"
        if hidden := sum(len(group.hashes) for group in self.groups[len(shown) :]):
            yield f"  and {hidden} more: see `rotator status --all`"
        causes = (*self.gaps, *self.denials) if show_all or show_denials else self.gaps
        if causes:
            gaps = format_names(causes, len(causes) if show_all else 1)
            yield f"The search for unaccounted keys is incomplete: {gaps}"

    def list_policy_lines(self, *, show_all: bool = False) -> list[str]:
        """Return the missing lines of the Vault policy for the keys that the summary names."""
        shown = self.groups if show_all else self.groups[:_MAX_GROUPS]
        return list(dict.fromkeys(line for group in shown for line in group.policy_lines))
