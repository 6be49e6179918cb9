"""Choice of the least disruptive way to stop a leaked key, and the texts that explain it."""

from collections.abc import Mapping

from rotator.core.formatting import format_names, quote_untrusted, short_hash
from rotator.core.keys.model import MANAGEMENT_KEYS_URL
from rotator.core.keys.owner import KeyOwner, KeyRole
from rotator.core.reasons import Reason
from rotator.core.store_kind import StoreKind
from rotator.core.target import SecretRef, parse_customer_ref
from rotator.structs import Frozen


class LeakAssessment(Frozen):
    """The facts about a leaked key that decide how it is stopped.

    Attributes:
        works: whether OpenRouter accepts the key.
        is_listed: whether the key is in the account's key listing.
        owner: the target to which the key belongs.
        name: the key's name at OpenRouter, or "" if it is not listed.
        is_management_key: whether the key is a management key.
        management_key_source: if the key is rotator's own management key, the setting that supplies
            it.
        unreadable_targets: targets that could not be read, and so may be serving the key.
        unconfigured_target: a target of another configuration that may be serving the key, or None.
        peer_scan_incomplete: whether there may be more such targets.
        has_configuration: whether rotator runs with a configuration that names targets.
        needs_adoption: whether no key can be published before `rotator adopt --all`.
        files: the paths of the known files from which an application would read the key.
        may_be_enabled_elsewhere: whether the key is disabled, possibly only until its limit resets,
            by a rule for unmanaged keys that uses another store.
        is_missing: whether the key passed its test, although the management key cannot see it.
        is_disabled: whether the key is listed as disabled, which may not be in effect yet.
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
    needs_adoption: bool = False
    files: tuple[str, ...] = ()
    may_be_enabled_elsewhere: bool = False
    is_missing: bool = False
    is_disabled: bool = False

    @property
    def targets_at_risk(self) -> tuple[str, ...]:
        """The targets that may be serving the key, but cannot be given a new key first.

        If the key's marker names one of the unreadable targets, only that target is at risk. A
        target of another configuration that may serve the key takes precedence, and is then the
        only result.
        """
        if self.unconfigured_target:
            return (self.unconfigured_target,)
        return (self.owner.target or "",) if self.has_unreadable_owner else self.unreadable_targets

    @property
    def has_unreadable_owner(self) -> bool:
        """Whether rotator created the key for a target that cannot be read now."""
        is_untracked = self.is_listed and self.owner.role is KeyRole.LEFT_BEHIND
        return is_untracked and self.owner.target in self.unreadable_targets


class ReplaceStrategy(Frozen):
    """Publish a new key for every target that serves the leaked key, then disable that key."""

    target: str

    @property
    def description(self) -> str:
        return f"A new key will be published for {self.target} and any other target that uses the leaked key, and then the leaked key will be disabled."


class RetireStrategy(Frozen):
    """Disable a leaked old key, and leave the target's other keys unchanged."""

    target: str

    @property
    def description(self) -> str:
        return f"The key will be disabled. The other keys of {self.target} stay as they are."


class DisableStrategy(Frozen):
    """Disable a leaked key that no target is known to serve.

    Attributes:
        targets_at_risk: targets whose applications may be left without a working key.
        deletes: whether the key is deleted in any case.
        is_disabled: whether the key is disabled already, but may be enabled again.
    """

    targets_at_risk: tuple[str, ...] = ()
    deletes: bool = False
    is_disabled: bool = False

    @property
    def description(self) -> str:
        impact = "applications that use it will be rejected"
        if self.is_disabled:
            return f"The key will be deleted, because {_OTHER_RULE}."
        if self.deletes:
            return f"The key will be deleted, and {impact} until they get a new key."
        if self.targets_at_risk:
            condition = f"if {format_names(self.targets_at_risk)} cannot get a new key immediately"
            return f"The key will be disabled, and deleted {condition}: {impact} until then."
        return f"The key will be disabled, and {impact}."


class OtherInstallationStrategy(Frozen):
    """Delete another installation's key, but only if the operator confirms the target's name."""

    target: str

    @property
    def description(self) -> str:
        return (
            f"Run `rotator leaked` where that installation runs, so that {self.target} gets a new "
            "key first. If that installation is gone, run the command on a terminal and confirm "
            f"the target's name, or delete the key at {CONSOLE_KEYS_URL}."
        )

    @property
    def targets_at_risk(self) -> tuple[str, ...]:
        return (self.target,)


class ManualStrategy(Frozen):
    """Tell the operator how to stop a key that rotator cannot stop."""

    description: str


class NoActionStrategy(Frozen):
    """Do nothing, because the key is already invalid and no target needs a replacement."""


StopStrategy = (
    ReplaceStrategy
    | RetireStrategy
    | DisableStrategy
    | OtherInstallationStrategy
    | ManualStrategy
    | NoActionStrategy
)

CONSOLE_KEYS_URL = "https://openrouter.ai/settings/keys"
_OTHER_RULE = "another installation of rotator may have disabled it only until its limit resets"
DISABLED_ONLY_WARNING = f"the key is only disabled. To keep it from being enabled again, delete it at {CONSOLE_KEYS_URL}"
REVOKE_MISSING_ADVICE = f"revoke it now at {CONSOLE_KEYS_URL}, or use rotator with a management key that has access to it"
MISSING_LEAK_ADVICE = f"If the key was deleted within the last two minutes, run the command again. Otherwise, {REVOKE_MISSING_ADVICE}."
MANUAL_DELETE_ADVICE = f"Run the command again, or delete the key yourself at {CONSOLE_KEYS_URL}."


def choose_stop_strategy(leak: LeakAssessment) -> StopStrategy:
    """Return the strategy that stops a leaked key with the least disruption to applications.

    A management key or another account's key must be stopped manually. A served key is replaced and
    an old key is retired, even if it is already invalid. Any other working key is disabled, unless
    another installation created it. Any other invalid key needs no action, unless it is listed and
    a target that rotator cannot check may serve it, or another store's rule may enable it.
    """
    role = leak.owner.role
    target = leak.owner.target or ""
    if leak.management_key_source is not None:
        replace_advice = f"Create a new management key at {MANAGEMENT_KEYS_URL}, and store it in the location that {leak.management_key_source} specifies."
        return ManualStrategy(
            f"{replace_advice} Then delete the old key in the console, because rotator cannot."
            if leak.works
            else replace_advice
        )
    if leak.is_management_key:
        return ManualStrategy(
            f"rotator cannot revoke a management key: delete it at {MANAGEMENT_KEYS_URL}."
        )
    if leak.is_missing:
        target_advice = f" {target} uses it: see `rotator status {target}`." if target else ""
        return ManualStrategy(f"{MISSING_LEAK_ADVICE}{target_advice}")
    # Replace a served key even if it is already invalid, because applications need a new one.
    if role is KeyRole.SERVED:
        return ReplaceStrategy(target)
    # Retire an old key even if it is already disabled, so that it is never enabled again.
    if role is KeyRole.OLD:
        return RetireStrategy(target)
    if leak.may_be_enabled_elsewhere:
        return DisableStrategy(deletes=True, is_disabled=True)
    disable = DisableStrategy(leak.targets_at_risk, deletes=not leak.has_configuration)
    if not leak.works:
        # A target that we cannot read may be suspended, and resuming it would enable the key again.
        may_be_served = (
            leak.has_unreadable_owner or leak.unconfigured_target or not leak.has_configuration
        )
        return disable if may_be_served and leak.is_listed else NoActionStrategy()
    return OtherInstallationStrategy(target) if role is KeyRole.OF_ANOTHER else disable


def format_missing_key_advice(
    targets: tuple[str, ...], *, in_other_configuration: bool = False, needs_adoption: bool = False
) -> str:
    """Return advice on restoring service to targets whose served key may have been stopped.

    Args:
        targets: the targets' names.
        in_other_configuration: whether the targets belong to another configuration.
        needs_adoption: whether the state is lost. No ledger then knows the deleted key, which
            therefore counts as a foreign value.
    """
    if needs_adoption and not in_other_configuration:
        name = targets[0] if len(targets) == 1 else "NAME"
        return (
            f"{format_names(targets)} may have no working key now. If the state was lost, run "
            f"`rotator adopt --all`, and then `rotator rotate {name} --overwrite-foreign`."
        )
    warning = f"{format_names(targets)} may have no working key now. rotator publishes new keys as soon as it can"
    if len(targets) > 1:
        return f"{warning}: run `rotator check` to see which targets are affected."
    where = ", with its configuration," if in_other_configuration else ""
    return f"{warning}: run `rotator rotate {targets[0]}`{where} to do that now."


def format_forced_stop_advice(hashes: tuple[str, ...]) -> str:
    """Return the advice for leaked keys that stay enabled because no replacement was published."""
    command = (
        f"`echo {' '.join(hashes)} | rotator leaked --yes`"
        if hashes
        else "`rotator leaked` and paste the key"
    )
    return (
        f"To revoke it anyway, run {command}: that deletes the key permanently, and applications are rejected until they get a new one. "
        f"If OpenRouter's API is unavailable, delete the key at {CONSOLE_KEYS_URL}."
    )


def format_other_rule_warning(key_hash: str) -> str:
    return (
        f"the key may work again, because {_OTHER_RULE}. To revoke the key for good, run "
        f"`rotator keys disable {short_hash(key_hash)}` there, or delete it at {CONSOLE_KEYS_URL}"
    )


def format_peer_scan_warning(store_kind: StoreKind) -> str:
    """Return the warning that the ledgers of other configurations could not be searched."""
    return (
        f"if another configuration has the same `{store_kind.state_setting}`, it may use the key, "
        f"too: run `rotator check` there{store_kind.peer_scan_note}"
    )


def format_unmanaged_refs_advice(fields: Mapping[SecretRef, str]) -> str:
    """Return advice on replacing a disabled key in secret fields outside this configuration.

    Args:
        fields: for each such field, the name of the target that it belongs to.
    """
    names = " ".join(dict.fromkeys(fields.values()))
    command = f"`rotator rotate {names} --compromised`, with its configuration,"
    return f"{format_names([*map(str, fields)])} may still have an old key, which is now rejected: run {command} to replace it"


def describe_leak(leak: LeakAssessment) -> str:
    """Return sentences that say whether a leaked key still works, who owns it, and where it is."""
    validity = "The key works." if leak.works else "OpenRouter already rejects the key."
    if leak.works and leak.is_disabled:
        validity = "The key is disabled, but OpenRouter may still accept it."
    location = f" It is in {format_names(leak.files)}." if leak.files else ""
    if leak.is_missing:
        return f"{Reason.WRONG_ACCOUNT.meaning}{location}"
    return f"{validity} {_describe_owner(leak)}{location}"


def _describe_owner(leak: LeakAssessment) -> str:  # noqa: C901
    """Return a sentence or two on whose key leaked and who may use it, or that it is gone."""
    role = leak.owner.role
    target = leak.owner.target or ""
    owner = f"{target} (a customer)" if parse_customer_ref(target) else target
    if leak.management_key_source is not None:
        return f"It is rotator's own management key, from {leak.management_key_source}."
    if leak.is_management_key:
        return "It is a management key: anyone who has it can create, change and delete keys."
    if role is KeyRole.SERVED:
        return f"{owner} uses it."
    if role is KeyRole.OLD:
        return f"It is an old key of {owner}."
    if not leak.is_listed:
        if not target:
            return "The account has no such key: it was deleted, or never existed."
        deleted_at = leak.owner.deleted_at
        if deleted_at is None:
            return f"It was a key of {owner}, and it is deleted."
        return f"It was a key of {owner}, and rotator deleted it on {deleted_at:%Y-%m-%d}."
    if leak.unconfigured_target:
        return f"{leak.unconfigured_target}, which is not in this configuration, may use it."
    if role is KeyRole.OF_ANOTHER:
        return f"Another installation of rotator created it for {owner}."
    if leak.has_unreadable_owner:
        return f"rotator created it for {owner}, which may use it: its secret cannot be read now."
    if role is KeyRole.LEFT_BEHIND:
        return f"rotator created it for {owner}, which does not use it any more."
    name_sentence = f"Its name at OpenRouter is {quote_untrusted(leak.name)}."
    if leak.unreadable_targets:
        return f"{name_sentence} {format_names(leak.unreadable_targets)} could not be read, and may use it."
    if not leak.has_configuration:
        return f"{name_sentence} Without a configuration, rotator cannot tell who uses it."
    if leak.files:
        return f"rotator does not manage it. {name_sentence}"
    return f"No target of this configuration uses it. {name_sentence}"
