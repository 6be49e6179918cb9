"""What stops a leaked key most gently."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from rotator.core.formatting import few, quoted
from rotator.core.keys.model import MANAGEMENT
from rotator.core.keys.owner import Owner, Role
from rotator.core.target import SecretRef, parse_customer_ref


@dataclass(frozen=True, slots=True)
class Leak:
    """What is known of a key that somebody found.

    Attributes:
        works: whether OpenRouter accepts it.
        listed: whether the account has it.
        owner: whose it is.
        name: its name at OpenRouter, "" if it is not listed.
        manages: whether it is a management key.
        setting: which setting of ours has it, or None.
        unread: targets that may serve it, because they could not be read.
        outside: a target that may serve it, and that only another configuration names, or None.
        unheard: whether there may be more such targets.
        configured: whether there is a configuration that names targets.
    """

    works: bool
    listed: bool
    owner: Owner
    name: str = ""
    manages: bool = False
    setting: str | None = None
    unread: tuple[str, ...] = ()
    outside: str | None = None
    unheard: bool = False
    configured: bool = True

    @property
    def is_of_another_account(self) -> bool:
        return self.works and not self.listed and not self.manages

    @property
    def may_serve(self) -> tuple[str, ...]:
        """The targets that may serve it, and get no new key first: best the one that it was made for."""
        if self.outside:
            return (self.outside,)
        return (self.owner.target or "",) if self.made_for_unread else self.unread

    @property
    def made_for_unread(self) -> bool:
        """Whether rotator made it for a target that cannot be read now."""
        is_left = self.listed and self.owner.role is Role.LEFT_BEHIND
        return is_left and self.owner.target in self.unread


@dataclass(frozen=True, slots=True)
class Replace:
    """Give the targets that serve it a new key, then disable it."""

    target: str

    @property
    def sentence(self) -> str:
        return f"First {self.target} and all others that use it get a new key, then the leaked one is disabled."


@dataclass(frozen=True, slots=True)
class Retire:
    """Disable an old key, and no other."""

    target: str

    @property
    def sentence(self) -> str:
        return f"It will be disabled. The other keys of {self.target} stay as they are."


@dataclass(frozen=True, slots=True)
class Disable:
    """Disable a key that no target is known to need.

    Attributes:
        may_serve: targets whose applications may have no working key then.
        configured: whether there is a configuration that names targets.
    """

    may_serve: tuple[str, ...] = ()
    configured: bool = True

    @property
    def sentence(self) -> str:
        refused = "applications that use it will be refused"
        if not self.configured:
            return f"It will be deleted, and {refused} until they get another."
        if self.may_serve:
            other = f"if {few(self.may_serve)} cannot get another key at once"
            return f"It will be disabled, and deleted {other}: {refused} until then."
        return f"It will be disabled, and {refused}."


@dataclass(frozen=True, slots=True)
class OfAnother:
    """Delete it only if a person types the name of the target that another installation has."""

    target: str

    @property
    def sentence(self) -> str:
        return (
            f"Type `rotator leaked` where that installation runs: it gives {self.target} a new key "
            "first."
        )

    @property
    def may_serve(self) -> tuple[str, ...]:
        return (self.target,)


@dataclass(frozen=True, slots=True)
class ByHand:
    """A person has to do something that rotator cannot."""

    sentence: str


@dataclass(frozen=True, slots=True)
class Nothing:
    """It is refused already, and no target needs another."""


Way = Replace | Retire | Disable | OfAnother | ByHand | Nothing

CONSOLE = "https://openrouter.ai/settings/keys"
BY_HAND = f"Run the command again, or delete the key yourself at {CONSOLE}."


def way_to_stop(leak: Leak) -> Way:
    """Return what stops a leaked key and harms its applications least."""
    role, target = leak.owner.role, leak.owner.target or ""
    if leak.setting is not None:
        first = (
            f"Create a new management key at {MANAGEMENT}, and put it where {leak.setting} says."
        )
        return ByHand(
            f"{first} Then delete the old one: only the console can." if leak.works else first
        )
    if leak.manages:
        return ByHand(f"Only OpenRouter's console can stop it: delete it at {MANAGEMENT}.")
    if leak.is_of_another_account:
        serves = f" {target} uses it: see `rotator status {target}`." if target else ""
        return ByHand(
            f"Stop it at {CONSOLE}, or type `rotator leaked` with a management key that sees it.{serves}"
        )
    if role is Role.SERVED:  # also if it is refused: then its applications are, too
        return Replace(target)
    if role is Role.OLD:  # also if it is off: nobody may switch it on again
        return Retire(target)
    disable = Disable(leak.may_serve, leak.configured)
    if not leak.works:
        # A target that we cannot tell may be suspended, and would get it back.
        needed = leak.made_for_unread or leak.outside or not leak.configured
        return disable if needed and leak.listed else Nothing()
    return OfAnother(target) if role is Role.OF_ANOTHER else disable


def replace_later(targets: tuple[str, ...], *, elsewhere: bool = False) -> str:
    """Say what gives targets a working key again whose key is off, or may be.

    Args:
        targets: their names.
        elsewhere: whether another configuration names them.
    """
    may = (
        f"{few(targets)} may have no working key now. rotator gives out new ones as soon as it can"
    )
    if len(targets) > 1:
        return f"{may}: `rotator check` says who is refused."
    where = ", with its configuration," if elsewhere else ""
    return f"{may}: `rotator rotate {targets[0]}`{where} does it at once."


def stop_anyway(hashes: tuple[str, ...]) -> str:
    """Return the advice for leaked keys that stay enabled because no replacement was published."""
    command = (
        f"`echo {' '.join(hashes)} | rotator leaked --yes`"
        if hashes
        else "`rotator leaked` and paste the key"
    )
    return (
        f"To stop it anyway, run {command}: that deletes the key for good, and applications are rejected until they get a new one. "
        f"If OpenRouter's API is unavailable, delete the key at {CONSOLE}."
    )


UNHEARD = (
    "if another configuration has the same `vault.state`, it may use the key, too: type `rotator check` there "
    "(rotator sees that itself if it has the rights that `rotator vault-policy` prints last)"
)


def replace_outside(fields: Mapping[SecretRef, str]) -> str:
    """Say what replaces a key that is off in fields that the configuration does not name, by their targets."""
    names = " ".join(dict.fromkeys(fields.values()))
    typed = f"`rotator rotate {names} --compromised`, with its configuration,"
    return f"{few([*map(str, fields)])} may still have an old key, which is refused now: {typed} replaces it"


def whose(leak: Leak) -> str:
    """Say whose a leaked key is, and whether it works."""
    works = "The key works." if leak.works else "OpenRouter refuses the key already."
    return f"{works} {_whose(leak)}"


def _whose(leak: Leak) -> str:
    role, target = leak.owner.role, leak.owner.target or ""
    who = f"{target} (a customer)" if parse_customer_ref(target) else target
    if leak.setting is not None:
        return f"It is rotator's own management key, from {leak.setting}."
    if leak.manages:
        return "It is a management key: everybody who has it can create, change and delete keys."
    if leak.is_of_another_account:
        return "It belongs to a workspace or an account that your management key does not see."
    if role is Role.SERVED:
        return f"{who} uses it."
    if role is Role.OLD:
        return f"It is an old key of {who}."
    if not leak.listed:
        if not target:
            return "The account has no such key: it was deleted, or there never was one."
        at = leak.owner.deleted_at
        gone = f"rotator deleted it on {at:%Y-%m-%d}" if at is not None else "it is deleted"
        return f"It was a key of {who}, and {gone}."
    if leak.outside:
        return f"{leak.outside}, which is not in this configuration, may use it."
    if role is Role.OF_ANOTHER:
        return f"Another installation of rotator made it, for {who}."
    if leak.made_for_unread:
        return f"rotator made it for {who}, which may use it: its secret cannot be read now."
    if role is Role.LEFT_BEHIND:
        return f"rotator made it for {who}, which does not use it any more."
    named = f"Its name at OpenRouter is {quoted(leak.name)}."
    if leak.unread:
        return f"{named} {few(leak.unread)} could not be read, and may use it."
    if not leak.configured:
        return f"{named} Without a configuration, rotator cannot tell who uses it."
    return f"No target of this configuration uses it. {named}"
