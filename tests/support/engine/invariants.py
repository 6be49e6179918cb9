"""The invariant checker of the engine tests.

It reads the state of the fakes directly, so it is independent of injected faults and of what any
process has cached.
"""

import hashlib
import json
import re
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Any

from rotator.core.keys.marker import parse_marker
from rotator.core.keys.model import IssuedKey, NewKeySpec
from rotator.core.ledger.codec import decode_ledger
from rotator.core.ledger.model import Claim, ClaimKind, Ledger
from rotator.core.target import AccessState, DeadlineAction, DrainEvidence, Target
from rotator.events import Event, KeyCreate, Phase, Result, SecretPublish, StepSettled
from tests.support.fakes.audit import FakeTrail
from tests.support.fakes.issuer import FakeAccount
from tests.support.fakes.vault import FakeLedgers, FakeVault

FIELD = "OPENROUTER_API_KEY"

_KEY = re.compile("sk-or-v1-[0-9a-f]{64}")

MAX_READ_AGE = timedelta(seconds=22)
"""The maximum age of the read before a removal: ten seconds, staleness and two slow calls."""

REQUIRED_CLAIMS = {
    "openrouter.create": {ClaimKind.ROTATE},
    "openrouter.disable": {ClaimKind.DISABLE},
    "openrouter.delete": {ClaimKind.DELETE},
    "vault.write": {ClaimKind.ROTATE, ClaimKind.FENCE, ClaimKind.ROLLBACK},
}
"""For each call that requires a claim, the kinds of claim that permit it."""

REQUIRED_INTENTS = {
    "openrouter.create": {"key.create"},
    "openrouter.disable": {"key.disable"},
    "openrouter.enable": {"key.enable"},
    "openrouter.limit": {"key.limit"},
    "openrouter.attach": {"key.attach"},
    "openrouter.detach": {"key.detach"},
    "openrouter.delete": {"key.delete"},
    "vault.write": {"secret.publish", "secret.fence", "secret.withdraw"},
    "vault.write_ledger": {"ledger.change"},
    "files.replace": {"file.update"},
    "hook.restart": {"hook.run"},
    "hook.push": {"hook.run"},
    "hook.before_disable": {"hook.run"},
}
"""For each write, the audit intents of which one must be the process's most recent event."""


def extract_key(value: Any) -> str:
    """Return the OpenRouter key within a field's value, or the whole value if it contains none."""
    text = value if isinstance(value, str) else json.dumps(value)
    match = _KEY.search(text)
    return match[0] if match else text


def text_around_key(value: Any) -> str:
    """Return a field's value as JSON, with the key removed."""
    return json.dumps(value).replace(extract_key(value), "")


@dataclass
class BrokenInvariantError(AssertionError):
    """An invariant checker found a violation."""

    message: str

    def __str__(self) -> str:
        return self.message


def _raw_claim(document: dict[str, Any] | None) -> dict[str, Any] | None:
    claim = (document or {}).get("claim")
    return claim if isinstance(claim, dict) else None


def _marks_compromised(document: dict[str, Any] | None, key_hash: str) -> bool:
    """Return whether a ledger document marks a key as compromised."""
    raw_ledger = document or {}
    entries = [
        entry for entry in (raw_ledger.get("served"), *(raw_ledger.get("retiring") or ())) if entry
    ]
    return any(entry["hash"] == key_hash and entry["compromised"] for entry in entries)


def raw_claim_expiry(created_time: datetime, claim: dict[str, Any]) -> datetime:
    """Return when a claim document expires, given the creation time of its ledger version."""
    written_at = datetime.fromisoformat(claim["written_at"]) if claim["written_at"] else None
    return (written_at or created_time) + timedelta(seconds=claim["timeout"])


def _claim_expiry(created_time: datetime, claim: Claim) -> datetime:
    return (claim.written_at or created_time) + claim.timeout


@dataclass
class InvariantChecker:
    """Checks the invariants that must hold regardless of faults.

    Attributes:
        account: the true state of OpenRouter.
        vault: the true state of Vault.
        trail: the audit trail.
        targets: the configured targets.
        cache: how long applications keep using a value that they have read.
        exempt_keys: the hashes of keys that may be served while invalid and be removed early, for
            example because the test changed them out of band or reported them as leaked.
        has_served: the names of targets that have served a key, and must keep serving one.
        other_field_value: the expected value of the field "OTHER" in the first target's secret.
        last_served: when each key was last served, by hash.
        lost_claims: claims that an out-of-band ledger change removed, each with its expiry. The
            holder cannot notice the loss before its next ledger write.
        restored_too_late: the hashes of keys that an operator restored between the read that
            permitted their removal and the removal itself. OpenRouter has no conditional requests,
            so rotator cannot prevent that race.
        installation: the installation ID in our key markers.
        deactivated: the names of targets that do not need a working key.
        on_call: called before each write, with the process, the call's name and its intent.
        on_ledger_change: called with a target's name before its ledger is changed out of band.
    """

    account: FakeAccount
    vault: FakeVault
    trail: FakeTrail
    targets: tuple[Target, ...]
    cache: timedelta
    exempt_keys: set[str] = field(default_factory=set)
    has_served: set[str] = field(default_factory=set)
    other_field_value: str | None = "stays"
    last_served: dict[str, datetime] = field(default_factory=dict)
    lost_claims: list[tuple[Claim, datetime]] = field(default_factory=list)
    restored_too_late: set[str] = field(default_factory=set)
    installation: str = "00112233445566aa"
    deactivated: set[str] = field(default_factory=set)
    on_call: Callable[[str, str, Event], None] = lambda *_: None
    on_ledger_change: Callable[[str], None] = lambda _: None

    def __post_init__(self) -> None:
        self._disabled_since: dict[str, datetime] = {}
        self._created_names: set[str] = set()
        self._last_call_at: dict[tuple[str, str], datetime] = {}
        self._decoded: dict[str, tuple[object, Ledger]] = {}
        self.account.on_make = self._before_create
        self.account.on_disable = self._before_disable
        self.account.on_delete = self._before_delete
        self.account.on_enable = self.before_enable
        self.trail.on_append = self._after_audit_append
        self.vault.on_write = self._after_vault_write

    # The true state.

    def ledger(self, name: str = "app") -> Ledger | None:
        """Return the current ledger of a target."""
        document = self.vault.current(f"{FakeLedgers.prefix}targets/{name}")
        if document is None:
            return None
        cached = self._decoded.get(name)
        if cached is None or cached[0] is not document:
            cached = self._decoded[name] = (document, decode_ledger(document, lenient=True))
        return cached[1]

    def served_hash(self, path: str) -> str | None:
        """Return the hash of the key that applications currently read from a secret."""
        value = (self.vault.current(path) or {}).get(FIELD)
        return hashlib.sha256(extract_key(value).encode()).hexdigest() if value else None

    def served_now(self) -> dict[str, str | None]:
        """Return the hash of each target's served key, by target name."""
        return {target.name: self.served_hash(target.secret.path) for target in self.targets}

    def simulate_usage(self) -> None:
        """Update `last_used_at`: applications use a key while it is served or still cached."""
        now = self.account.now()
        for served in self.served_now().values():
            if served is not None:
                self.last_served[served] = now
        for key_hash, last in self.last_served.items():
            key = self.account.keys.get(key_hash)
            used = min(now, last + self.cache)
            if key is not None and (key.last_used_at is None or key.last_used_at < used):
                self.account.change(key_hash, last_used_at=used)

    # Invariants that hold at all times.

    def check(self) -> None:
        """Check that every target serves a working key, and that other fields are unchanged.

        Raises:
            BrokenInvariantError: an invariant is violated.
        """
        for target in self.targets:
            served = self.served_hash(target.secret.path)
            if self._is_deactivated(target, served):
                continue
            if served is None:
                if target.name in self.has_served:
                    raise BrokenInvariantError(f"{target.name} no longer serves a key")
                continue
            self.has_served.add(target.name)
            self.last_served[served] = self.account.now()
            if served in self.exempt_keys:
                continue
            if not self.account.accepts(served):
                raise BrokenInvariantError(f"{target.name} serves an invalid key")
            ledger = self._readable_ledger(target.name)
            entry = ledger.find_retiring_key(served) if ledger is not None else None
            if entry is not None and entry.never_served:
                raise BrokenInvariantError(f"{target.name} serves an abandoned key")
        if (self.vault.current(self.targets[0].secret.path) or {}).get(
            "OTHER"
        ) != self.other_field_value:
            raise BrokenInvariantError("a foreign field was changed")

    def _is_deactivated(self, target: Target, served: str | None) -> bool:
        """Update and return whether a target is exempt from having a working key.

        The exemption lasts from a suspension or end of access until the served key works again.
        """
        ledger = self._readable_ledger(target.name)
        manually_suspended = (
            ledger is not None and ledger.deactivation is not None and ledger.deactivation.by
        )
        if target.access is not AccessState.ACTIVE or manually_suspended:
            self.deactivated.add(target.name)
        elif self.account.accepts(served or ""):
            self.deactivated.discard(target.name)
        return target.name in self.deactivated

    def _readable_ledger(self, name: str) -> Ledger | None:
        """Return a target's ledger, or None if it is missing or cannot be decoded."""
        try:
            return self.ledger(name)
        except ValueError:
            return None

    # Checks before each call of a process.

    def before_call(self, holder: str, service: str, name: str) -> None:
        """Check that a process has audited its intent and holds a claim before it starts a call.

        Raises:
            BrokenInvariantError: the intent or the claim is missing.
        """
        call = f"{service}.{name}"
        self._last_call_at[holder, call] = self.vault.now()
        intents = REQUIRED_INTENTS.get(call)
        if intents is None:
            return
        last = self.trail.last_event_by_writer.get(holder)
        if last is None or last.phase is not Phase.INTENT or last.name not in intents:
            raise BrokenInvariantError(f"{call} without an intent on disk")
        kinds = REQUIRED_CLAIMS.get(call)
        if kinds is not None and not self._holds_claim(holder, kinds, last):
            raise BrokenInvariantError(f"{call} by {holder} without a valid claim")
        self.on_call(holder, call, last)

    def _holds_claim(self, holder: str, kinds: set[ClaimKind], intent: Event) -> bool:
        """Return whether a process holds an unexpired claim, or lost it without a way to notice."""
        if intent.name == "secret.fence":
            kinds = set(ClaimKind)
        for lost, expires_at in self.lost_claims:
            if lost.holder == holder and lost.kind in kinds and self.vault.now() < expires_at:
                return True
        versions = self.vault.paths.get(f"{FakeLedgers.prefix}targets/{intent.target}")
        ledger = self._readable_ledger(intent.target or "")
        claim = ledger.claim if ledger is not None else None
        if claim is None or not versions or claim.holder != holder or claim.kind not in kinds:
            return False
        return self.vault.now() < _claim_expiry(versions[-1].created_time, claim)

    def record_lost_claim(self, name: str = "app") -> None:
        """Remember the current claim of a ledger that is about to be changed out of band."""
        self.on_ledger_change(name)
        ledger, path = self._readable_ledger(name), f"{FakeLedgers.prefix}targets/{name}"
        if ledger is not None and ledger.claim is not None:
            expires_at = _claim_expiry(self.vault.paths[path][-1].created_time, ledger.claim)
            self.lost_claims.append((ledger.claim, expires_at))

    # Checks when a call takes effect.

    def _before_create(self, new: NewKeySpec) -> None:
        """Check that each nonce creates only one key, and that a rotation never raises a limit."""
        if new.name in self._created_names:
            raise BrokenInvariantError(f"{new.name} is created a second time")
        self._created_names.add(new.name)
        marker = parse_marker(new.name)
        targets = [target for target in self.targets if marker and target.name == marker.target]
        served = self.served_hash(targets[0].secret.path) if targets else None
        old = self.account.keys.get(served or "")
        if old is None or old.limit is None or targets[0].key.limit is not None:
            return
        reset = targets[0].key.limit_reset or old.limit_reset
        max_limit = old.limit if reset is not None else old.limit_remaining or 0.0
        if new.limit is None or new.limit > max_limit:
            raise BrokenInvariantError(
                f"the new key's limit is {new.limit}, not at most {max_limit}"
            )

    def _before_disable(self, key_hash: str) -> None:
        """Check that a key is not disabled while applications may still use it."""
        now, key = self.account.now(), self.account.keys[key_hash]
        if not key.disabled:
            self._disabled_since[key_hash] = now
        if (
            key_hash in self.exempt_keys
            or key.disabled
            or self._belongs_to_deactivated_target(key_hash)
        ):
            return
        if key_hash in self.served_now().values():
            raise BrokenInvariantError(f"{key_hash[:8]} disabled while served")
        last = self.last_served.get(key_hash)
        if last is None:
            if not self._has_our_marker(key):
                raise BrokenInvariantError(f"{key_hash[:8]} disabled, a foreign key")
            return
        policy = self.targets[0].policy
        if now - last < policy.grace:
            raise BrokenInvariantError(f"{key_hash[:8]} disabled within its grace period")
        last_used_at = key.last_used_at
        if last_used_at is None and policy.drain.evidence is DrainEvidence.LAST_USED:
            raise BrokenInvariantError(
                f"{key_hash[:8]} disabled without evidence that it is drained"
            )
        kept = policy.drain.then is DeadlineAction.KEEP
        past_deadline = now - last >= policy.grace + policy.drain.deadline
        if (
            last_used_at is not None
            and now - last_used_at < policy.drain.quiet_for
            and (kept or not past_deadline)
        ):
            raise BrokenInvariantError(f"{key_hash[:8]} disabled while it is used")

    def before_enable(self, key_hash: str) -> None:
        """Check that no process enables a compromised key, except in an explicit rollback."""
        intents = (
            event
            for event in self.trail.last_event_by_writer.values()
            if event.phase is Phase.INTENT
        )
        if any((intent.name, intent.key_hash) == ("key.enable", key_hash) for intent in intents):
            for name in self.leaked_from(key_hash):
                raise BrokenInvariantError(f"{key_hash[:8]} leaked from {name}, and is enabled")

    def leaked_from(self, key_hash: str, at: datetime | None = None) -> list[str]:
        """Return the targets whose ledgers mark a key as compromised.

        If `at` is given, the mark must have been present ever since that time. A target that is
        rolling back to the key is excluded, because an operator chose the key explicitly.
        """
        names, folder = [], f"{FakeLedgers.prefix}targets/"
        for path, versions in self.vault.paths.items():
            versions_then = [
                version for version in versions if at is None or version.created_time <= at
            ]
            if not path.startswith(folder) or not versions_then:
                continue
            claim = _raw_claim(versions[-1].data) or {}
            is_rolling_back = (claim.get("kind"), claim.get("key")) == (
                ClaimKind.ROLLBACK,
                key_hash,
            )
            since = versions[len(versions_then) - 1 :]
            if not is_rolling_back and all(
                _marks_compromised(version.data, key_hash) for version in since
            ):
                names.append(path.removeprefix(folder))
        return names

    def was_rolling_back(self, name: str, key_hash: str, at: datetime) -> bool:
        """Return whether a target's ledger had the claim of a rollback to a key at that time."""
        versions = self.vault.paths[f"{FakeLedgers.prefix}targets/{name}"]
        documents = [version.data for version in versions if version.created_time <= at]
        claim = _raw_claim(documents[-1]) or {}
        return (claim.get("kind"), claim.get("key")) == (ClaimKind.ROLLBACK, key_hash)

    def _belongs_to_deactivated_target(self, key_hash: str) -> bool:
        """Return whether a deactivated target tracks a key that no active target serves."""
        ledgers = {target: self._readable_ledger(target.name) for target in self.targets}
        active = [
            target.name for target, key in ledgers.items() if key and key.deactivation is None
        ]
        if key_hash in {self.served_now()[name] for name in active}:
            return False
        return any(
            ledger is not None and ledger.deactivation is not None and ledger.tracks_key(key_hash)
            for ledger in ledgers.values()
        )

    def _has_our_marker(self, key: IssuedKey) -> bool:
        """Return whether a key has the marker of one of this installation's targets."""
        marker = parse_marker(key.name)
        names = {target.name for target in self.targets}
        ours = marker is not None and marker.installation == self.installation
        return ours and marker is not None and marker.target in names

    def _before_delete(self, key_hash: str) -> None:
        """Check that a deleted key is disabled, not served, and past its quarantine."""
        if not self.account.keys[key_hash].disabled:
            raise BrokenInvariantError(f"{key_hash[:8]} deleted while enabled")
        if key_hash in self.served_now().values() and key_hash not in self.restored_too_late:
            raise BrokenInvariantError(f"{key_hash[:8]} deleted while served")
        since = self._disabled_since.get(key_hash)
        if since is None or key_hash not in self.last_served or key_hash in self.exempt_keys:
            return
        if self.account.now() - since < self.targets[0].policy.quarantine:
            raise BrokenInvariantError(f"{key_hash[:8]} deleted within its quarantine")

    def _after_vault_write(self, path: str) -> None:
        """Check that a ledger write does not replace another unexpired claim."""
        versions = self.vault.paths.get(path) or []
        if not path.startswith(FakeLedgers.prefix) or len(versions) < 2:
            return
        before, after = versions[-2], versions[-1]
        old, new = _raw_claim(before.data), _raw_claim(after.data)
        if old is None or new is None or (old["op"], old["holder"]) == (new["op"], new["holder"]):
            return
        expires_at = raw_claim_expiry(before.created_time, old)
        if after.created_time < expires_at and not self._may_replace_claim(path, old, new):
            raise BrokenInvariantError(f"{new['holder']} replaced the claim of {old['holder']}")

    def _may_replace_claim(self, path: str, before: dict[str, Any], claim: dict[str, Any]) -> bool:
        """Return whether `claim` may replace an unexpired claim. This is a hook to override."""
        del path, before, claim
        return False

    def _after_audit_append(self, event: Event) -> None:
        """Check that a step recovered as "not found" had no effect when its recoverer read."""
        if not isinstance(event, StepSettled) or event.result is not Result.NOT_FOUND:
            return
        writer = next(
            holder for holder, last in self.trail.last_event_by_writer.items() if last is event
        )
        listed_at = self._last_call_at.get((writer, "openrouter.list"), self.vault.now())
        read_at = self._last_call_at.get((writer, "vault.read"), self.vault.now())
        for _, intent in self.trail.lines:
            if intent.op != event.op or intent.phase is not Phase.INTENT:
                continue
            keys = self.account.keys.values()
            names = {key.name for key in keys if not key.created_at or key.created_at <= listed_at}
            if isinstance(intent, KeyCreate) and intent.key_name in names:
                raise BrokenInvariantError(
                    f"{event.op} was settled as not found, yet its key exists"
                )
            paths = [target.secret.path for target in self.targets if target.name == event.target]
            unchanged_since_read = paths and self.vault.paths[paths[0]][-1].created_time <= read_at
            served = self.served_hash(paths[0]) if unchanged_since_read else None
            if isinstance(intent, SecretPublish) and intent.key_hash == served:
                raise BrokenInvariantError(f"{event.op} was settled as not found, yet it is served")

    def _check_deactivated(self, target: Target, ledger: Ledger | None) -> None:
        """Check the steady state of a suspended or ended target."""
        markers = {key.hash: parse_marker(key.name) for key in self.account.keys.values()}
        own = {
            key_hash
            for key_hash, marker in markers.items()
            if marker and marker.target == target.name
        }
        if any(self.account.accepts(key_hash) for key_hash in own):
            raise BrokenInvariantError(f"{target.name} is deactivated, but has a working key")
        if ledger is None or ledger.claim is not None or ledger.failure is not None:
            raise BrokenInvariantError(f"{target.name} did not converge: {ledger}")
        if target.access is AccessState.ENDED and (own or self.served_hash(target.secret.path)):
            raise BrokenInvariantError(f"{target.name} has ended, but still has a key or a value")

    # Steady-state invariants.

    def check_steady_state(self) -> None:
        """Check the invariants that must hold once faults have stopped and time has passed.

        Raises:
            BrokenInvariantError: an invariant is violated.
        """
        served_now = self.served_now()
        for target in self.targets:
            name, served, ledger = target.name, served_now[target.name], self.ledger(target.name)
            if target.access is not AccessState.ACTIVE:
                self._check_deactivated(target, ledger)
                continue
            if name in self.deactivated:
                raise BrokenInvariantError(f"{name} is active again, but its key does not work")
            if ledger is None or ledger.served is None or ledger.served.hash != served:
                raise BrokenInvariantError(f"{name}: the ledger does not know the served key")
            if ledger.claim is not None or ledger.retiring or ledger.failure is not None:
                raise BrokenInvariantError(f"{name} did not converge: {ledger}")
        orphans = [
            key.name
            for key in self.account.keys.values()
            if parse_marker(key.name) is not None and key.hash not in served_now.values()
        ]
        if orphans:
            raise BrokenInvariantError(f"keys are left over: {orphans}")
        if open_intents := self.trail.unsettled():
            raise BrokenInvariantError(f"intents without an outcome: {open_intents}")
        ledger_paths = [path for path in self.vault.paths if path.startswith(FakeLedgers.prefix)]
        documents = [
            str(version.data) for path in ledger_paths for version in self.vault.paths[path]
        ]
        if any(
            "sk-or-" in text
            for text in (*documents, *(str(event) for _, event in self.trail.lines))
        ):
            raise BrokenInvariantError("a ledger or the audit trail contains a plaintext key")
