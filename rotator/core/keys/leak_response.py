"""What stops a leaked key most gently."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from rotator.core.formatting import format_names, quote_untrusted
from rotator.core.keys.model import MANAGEMENT_KEYS_URL
from rotator.core.keys.owner import KeyOwner, KeyRole
from rotator.core.target import SecretRef, parse_customer_ref


@dataclass(frozen=True, slots=True)
class LeakAssessment:
    """What is known of a key that somebody found.

    Attributes:
        works: whether OpenRouter accepts it.
        is_listed: whether the account has it.
        owner: whose it is.
        name: its name at OpenRouter, "" if it is not listed.
        is_management_key: whether it is a management key.
        management_key_source: which setting of ours has it, or None.
        unreadable_targets: targets that may serve it, because they could not be read.
        unconfigured_target: a target that may serve it, and that only another configuration names, or None.
        peer_scan_incomplete: whether there may be more such targets.
        has_configuration: whether there is a configuration that names targets.
    """

    works: bool
    is_listed: bool
    owner: KeyOwner
    name: str = ""
    is_management_key: bool = False
    management_key_source: str | None = None
    unreadable_targets: tuple[str, ...] = ()
    unconfigured_target: str | None = None
    peer_scan_incomplete: bool = False
    has_configuration: bool = True

    @property
    def is_in_another_account(self) -> bool:
        return self.works and not self.is_listed and not self.is_management_key

    @property
    def targets_at_risk(self) -> tuple[str, ...]:
        """The targets that may serve it, and get no new key first: best the one that it was made for."""
        if self.unconfigured_target:
            return (self.unconfigured_target,)
        return (self.owner.target or "",) if self.has_unreadable_owner else self.unreadable_targets

    @property
    def has_unreadable_owner(self) -> bool:
        """Whether rotator made it for a target that cannot be read now."""
        is_left = self.is_listed and self.owner.role is KeyRole.LEFT_BEHIND
        return is_left and self.owner.target in self.unreadable_targets


@dataclass(frozen=True, slots=True)
class ReplaceStrategy:
    """Give the targets that serve it a new key, then disable it."""

    target: str

    @property
    def description(self) -> str:
        return f"First {self.target} and all others that use it get a new key, then the leaked one is disabled."


@dataclass(frozen=True, slots=True)
class RetireStrategy:
    """Disable an old key, and no other."""

    target: str

    @property
    def description(self) -> str:
        return f"It will be disabled. The other keys of {self.target} stay as they are."


@dataclass(frozen=True, slots=True)
class DisableStrategy:
    """Disable a key that no target is known to need.

    Attributes:
        targets_at_risk: targets whose applications may have no working key then.
        has_configuration: whether there is a configuration that names targets.
    """

    targets_at_risk: tuple[str, ...] = ()
    has_configuration: bool = True

    @property
    def description(self) -> str:
        refused = "applications that use it will be refused"
        if not self.has_configuration:
            return f"It will be deleted, and {refused} until they get another."
        if self.targets_at_risk:
            other = f"if {format_names(self.targets_at_risk)} cannot get another key at once"
            return f"It will be disabled, and deleted {other}: {refused} until then."
        return f"It will be disabled, and {refused}."


@dataclass(frozen=True, slots=True)
class OtherInstallationStrategy:
    """Delete it only if a person types the name of the target that another installation has."""

    target: str

    @property
    def description(self) -> str:
        return (
            f"Type `rotator leaked` where that installation runs: it gives {self.target} a new key "
            "first."
        )

    @property
    def targets_at_risk(self) -> tuple[str, ...]:
        return (self.target,)


@dataclass(frozen=True, slots=True)
class ManualStrategy:
    """A person has to do something that rotator cannot."""

    description: str


@dataclass(frozen=True, slots=True)
class NoActionStrategy:
    """It is refused already, and no target needs another."""


StopStrategy = (
    ReplaceStrategy
    | RetireStrategy
    | DisableStrategy
    | OtherInstallationStrategy
    | ManualStrategy
    | NoActionStrategy
)

CONSOLE_KEYS_URL = "https://openrouter.ai/settings/keys"
MANUAL_DELETE_ADVICE = f"Run the command again, or delete the key yourself at {CONSOLE_KEYS_URL}."


def choose_stop_strategy(leak: LeakAssessment) -> StopStrategy:
    """Return what stops a leaked key and harms its applications least."""
    role, target = leak.owner.role, leak.owner.target or ""
    if leak.management_key_source is not None:
        first = f"Create a new management key at {MANAGEMENT_KEYS_URL}, and put it where {leak.management_key_source} says."
        return ManualStrategy(
            f"{first} Then delete the old one: only the console can." if leak.works else first
        )
    if leak.is_management_key:
        return ManualStrategy(
            f"Only OpenRouter's console can stop it: delete it at {MANAGEMENT_KEYS_URL}."
        )
    if leak.is_in_another_account:
        serves = f" {target} uses it: see `rotator status {target}`." if target else ""
        return ManualStrategy(
            f"Stop it at {CONSOLE_KEYS_URL}, or type `rotator leaked` with a management key that sees it.{serves}"
        )
    if role is KeyRole.SERVED:  # also if it is refused: then its applications are, too
        return ReplaceStrategy(target)
    if role is KeyRole.OLD:  # also if it is off: nobody may switch it on again
        return RetireStrategy(target)
    disable = DisableStrategy(leak.targets_at_risk, leak.has_configuration)
    if not leak.works:
        # A target that we cannot tell may be suspended, and would get it back.
        needed = leak.has_unreadable_owner or leak.unconfigured_target or not leak.has_configuration
        return disable if needed and leak.is_listed else NoActionStrategy()
    return OtherInstallationStrategy(target) if role is KeyRole.OF_ANOTHER else disable


def format_missing_key_advice(
    targets: tuple[str, ...], *, in_other_configuration: bool = False
) -> str:
    """Say what gives targets a working key again whose key is off, or may be.

    Args:
        targets: their names.
        in_other_configuration: whether another configuration names them.
    """
    may = f"{format_names(targets)} may have no working key now. rotator gives out new ones as soon as it can"
    if len(targets) > 1:
        return f"{may}: `rotator check` says who is refused."
    where = ", with its configuration," if in_other_configuration else ""
    return f"{may}: `rotator rotate {targets[0]}`{where} does it at once."


def format_forced_stop_advice(hashes: tuple[str, ...]) -> str:
    """Return the advice for leaked keys that stay enabled because no replacement was published."""
    command = (
        f"`echo {' '.join(hashes)} | rotator leaked --yes`"
        if hashes
        else "`rotator leaked` and paste the key"
    )
    return (
        f"To stop it anyway, run {command}: that deletes the key for good, and applications are rejected until they get a new one. "
        f"If OpenRouter's API is unavailable, delete the key at {CONSOLE_KEYS_URL}."
    )


PEER_SCAN_INCOMPLETE_WARNING = (
    "if another configuration has the same `vault.state`, it may use the key, too: type `rotator check` there "
    "(rotator sees that itself if it has the rights that `rotator vault-policy` prints last)"
)


def format_unmanaged_refs_advice(fields: Mapping[SecretRef, str]) -> str:
    """Say what replaces a key that is off in fields that the configuration does not name, by their targets."""
    names = " ".join(dict.fromkeys(fields.values()))
    typed = f"`rotator rotate {names} --compromised`, with its configuration,"
    return f"{format_names([*map(str, fields)])} may still have an old key, which is refused now: {typed} replaces it"


def describe_leak(leak: LeakAssessment) -> str:
    """Say whose a leaked key is, and whether it works."""
    works = "The key works." if leak.works else "OpenRouter refuses the key already."
    return f"{works} {_describe_owner(leak)}"


def _describe_owner(leak: LeakAssessment) -> str:
    role, target = leak.owner.role, leak.owner.target or ""
    who = f"{target} (a customer)" if parse_customer_ref(target) else target
    if leak.management_key_source is not None:
        return f"It is rotator's own management key, from {leak.management_key_source}."
    if leak.is_management_key:
        return "It is a management key: everybody who has it can create, change and delete keys."
    if leak.is_in_another_account:
        return "It belongs to a workspace or an account that your management key does not see."
    if role is KeyRole.SERVED:
        return f"{who} uses it."
    if role is KeyRole.OLD:
        return f"It is an old key of {who}."
    if not leak.is_listed:
        if not target:
            return "The account has no such key: it was deleted, or there never was one."
        at = leak.owner.deleted_at
        gone = f"rotator deleted it on {at:%Y-%m-%d}" if at is not None else "it is deleted"
        return f"It was a key of {who}, and {gone}."
    if leak.unconfigured_target:
        return f"{leak.unconfigured_target}, which is not in this configuration, may use it."
    if role is KeyRole.OF_ANOTHER:
        return f"Another installation of rotator made it, for {who}."
    if leak.has_unreadable_owner:
        return f"rotator made it for {who}, which may use it: its secret cannot be read now."
    if role is KeyRole.LEFT_BEHIND:
        return f"rotator made it for {who}, which does not use it any more."
    named = f"Its name at OpenRouter is {quote_untrusted(leak.name)}."
    if leak.unreadable_targets:
        return f"{named} {format_names(leak.unreadable_targets)} could not be read, and may use it."
    if not leak.has_configuration:
        return f"{named} Without a configuration, rotator cannot tell who uses it."
    return f"No target of this configuration uses it. {named}"
