"""A small world in which plans are carried out: one target, its secret, its ledger, one account.

Nothing here fails or lags; a run can be cut before any write, as if the process had died.
The world knows what the planner can only infer: when each key was last served, and
what a person did. `carry_out` checks by that knowledge, not by the planner's.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta

from rotator.core.keys.marker import parse_marker
from rotator.core.keys.model import IssuedKey, NewKeySpec
from rotator.core.ledger import edits
from rotator.core.ledger.edits import CreateLedger
from rotator.core.ledger.model import Claim, Ledger, RemovalMode, ServedKey
from rotator.core.model.actions import (
    Action,
    DeleteOldKey,
    DisableOldKey,
    EnableServedKey,
    FenceSecret,
    NeedKeyListing,
    NeedKeyLookup,
    NeedSecretValue,
    NeedSecretVersions,
    NeedServedKeyProbe,
    ObservationNeed,
    Plan,
    RecoverClaim,
    RollBackKey,
    RotateKey,
    SetKeyLimit,
    UpdateLedger,
)
from rotator.core.model.request import OperatorRequest
from rotator.core.model.snapshot import (
    ClaimIds,
    KeyLookupResult,
    ObservedLedger,
    ObservedSecret,
    ObservedValue,
    Snapshot,
    TargetListing,
)
from rotator.core.planner.key_records import (
    build_restored_key,
    extract_key_terms,
    keep_last_observed_version,
)
from rotator.core.planner.plan import plan_target
from rotator.core.reasons import Reason
from rotator.core.target import Target
from tests.unit.core.builders import IDENTITY, INSTALLATION, NOW, SETTINGS, h


class SimulatedCrash(Exception):
    """The process died here."""


@dataclass(frozen=True)
class Version:
    """One version of the secret: when it was written, and the digest of our field."""

    created: datetime
    digest: str | None
    readable: bool = True


@dataclass
class World:
    """Everything that exists, and what a person did to it."""

    target: Target
    now: datetime = NOW
    keys: dict[str, IssuedKey] = field(default_factory=dict)
    versions: list[Version] = field(default_factory=list)
    ledger: Ledger | None = None
    ledger_version: int = 0
    ledger_created: datetime | None = None
    last_served: dict[str, datetime] = field(default_factory=dict)
    hands_on: set[str] = field(default_factory=set)
    memory_lost: bool = False
    demand: OperatorRequest | None = None
    writes_left: int | None = None
    drawn: int = 0
    done: list[str] = field(default_factory=list)

    # What a reader sees.

    @property
    def live(self) -> bool:
        """Whether the secret can be read."""
        return bool(self.versions) and self.versions[-1].readable

    @property
    def value(self) -> str | None:
        """The digest that consumers are served, if any."""
        return self.versions[-1].digest if self.live else None

    def draw(self, kind: str) -> str:
        """Sixteen hex digits that were never drawn before."""
        self.drawn += 1
        return h(f"{kind} {self.drawn}")[:16]

    def observe(self) -> Snapshot:
        """Ledger and metadata, and no more."""
        created = self.versions[-1].created if self.versions else None
        self.demand = self.demand.with_baseline(self.ledger) if self.demand is not None else None
        return Snapshot(
            target=self.target,
            identity=IDENTITY,
            settings=SETTINGS,
            claim_ids=ClaimIds(self.draw("op"), self.draw("nonce")),
            now=self.now,
            vault_now=self.now,
            observed_ledger=ObservedLedger(self.ledger_version, self.ledger_created, self.ledger),
            secret=ObservedSecret(len(self.versions), created, self.live),
            request=self.demand,
        )

    def satisfy(self, snapshot: Snapshot, need: ObservationNeed) -> Snapshot:
        """The snapshot with what was asked for."""
        match need:
            case NeedSecretValue():
                value = ObservedValue(self.value)
                return replace(snapshot, secret=replace(snapshot.secret, value=value))
            case NeedSecretVersions(versions):
                read = {n: self.versions[n - 1].digest for n in versions}
                return replace(snapshot, version_digests={**snapshot.version_digests, **read})
            case NeedKeyLookup(key):
                looks: Mapping[str, KeyLookupResult] = {
                    **snapshot.lookups,
                    key: KeyLookupResult(self.keys.get(key)),
                }
                return replace(snapshot, lookups=looks)
            case NeedKeyListing():
                return replace(snapshot, listing=self._listing(snapshot))
            case NeedServedKeyProbe():
                return replace(snapshot, served_key_accepted=self.works(self.value))

    def _listing(self, snapshot: Snapshot) -> TargetListing:
        """Return a listing of every workspace that the target names."""
        return TargetListing(dict(self.keys), is_fresh=True, started_at=snapshot.now)

    def works(self, key_hash: str | None) -> bool:
        """Whether OpenRouter accepts a key."""
        key = self.keys.get(key_hash or "")
        return key is not None and not key.disabled

    # What is done to it.

    def write_secret(self, digest: str | None, *, readable: bool = True) -> None:
        """Write a version; the key that was served until now was so until now."""
        self.tick()
        self.versions.append(Version(self.now, digest, readable))
        self.tick()

    def write_ledger(self, ledger: Ledger | None) -> None:
        """Write, or lose, the ledger."""
        self.ledger = ledger
        self.ledger_version += 1
        self.ledger_created = self.now

    def tick(self, by: timedelta = timedelta(microseconds=1)) -> None:
        """Let time pass; whoever is served is used."""
        self.now += by
        if self.value is not None:
            self.last_served[self.value] = self.now
            if self.value in self.keys:
                key = self.keys[self.value]
                used = replace(key, last_used_at=self.now, usage=(key.usage or 0.0) + 0.01)
                self.keys[self.value] = used

    def run(self, *, listing: bool = False) -> Plan:
        """Observe, plan and act until there is nothing to do; the last plan is returned."""
        for _ in range(40):
            snapshot = self.observe()
            if listing:
                snapshot = self.satisfy(snapshot, NeedKeyListing())
            chosen = self.settle(snapshot)
            if chosen.action is None:
                return chosen
            self.carry_out(chosen.action)
            self.done.append(chosen.action.code)
        raise AssertionError(f"no end of plans: {self.done[-12:]}")

    def settle(self, snapshot: Snapshot) -> Plan:
        """Plan, observing what is asked for."""
        for _ in range(12):
            chosen = plan_target(snapshot)
            if not chosen.needs:
                return chosen
            for need in chosen.needs:
                snapshot = self.satisfy(snapshot, need)
        raise AssertionError(f"no end of needs: {chosen}")

    def may_write(self) -> None:
        """Die here, if it is time."""
        if self.writes_left == 0:
            raise SimulatedCrash
        if self.writes_left is not None:
            self.writes_left -= 1

    def record(self, edit: edits.LedgerEdit) -> None:
        """Apply an edit to the ledger."""
        self.may_write()
        if isinstance(edit, CreateLedger):
            self.write_ledger(edit.ledger)
        else:
            self.write_ledger(edit.apply(self.known))

    @property
    def known(self) -> Ledger:
        """The ledger, of which there must be one."""
        assert self.ledger is not None
        return self.ledger

    def carry_out(self, change: Action) -> None:
        """Carry out a change in the order of `rotator.engine`, and check what it does."""
        match change:
            case UpdateLedger(edit):
                self.record(edit)
            case RotateKey(claim, new, leaked):
                self.record(edits.AcquireClaim(claim, mark_compromised=leaked))
                key = self.make(new)
                self.publish(key.hash, claim)
                self.record(edits.PromoteKey(self.promoted(key, claim)))
            case RollBackKey(claim, version, enable):
                self.roll_back(claim, version, enable=enable)
            case EnableServedKey(key_hash):
                self.enable(key_hash)
            case SetKeyLimit(key_hash, limit):
                self.may_write()
                self.keys[key_hash] = replace(
                    self.keys[key_hash],
                    limit=limit.amount,
                    limit_reset=limit.reset,
                    include_byok_in_limit=limit.include_byok,
                )
            case DisableOldKey(claim):
                assert claim.key is not None
                self.record(edits.AcquireClaim(claim))
                self.may_write()
                self.check_removal(claim.key)
                self.keys[claim.key] = replace(self.keys[claim.key], disabled=True)
                self.hands_on.discard(claim.key)
                self.record(edits.RecordKeyDisabled(claim.key, self.now))
            case DeleteOldKey(claim):
                assert claim.key is not None
                self.record(edits.AcquireClaim(claim))
                self.may_write()
                self.check_removal(claim.key)
                assert self.keys[claim.key].disabled, "only a disabled key is deleted"
                del self.keys[claim.key]
                self.record(edits.RecordKeyDeleted(claim.key))
            case FenceSecret(claim, then):
                self.record(edits.AcquireClaim(claim))
                self.fence()
                self.record(then)
            case RecoverClaim():
                if change.fence:
                    self.record(edits.TakeOverClaim(IDENTITY.holder, self.now))
                    self.fence()
                self.record(change.edit)

    def make(self, new: NewKeySpec) -> IssuedKey:
        """Make a key."""
        self.may_write()
        made = h(f"key {self.draw('key')}")
        self.keys[made] = IssuedKey(made, new.name, disabled=False, created_at=self.now, usage=0.0)
        return self.keys[made]

    def publish(self, key_hash: str, claim: Claim) -> None:
        """Serve a key."""
        self.may_write()
        assert len(self.versions) == claim.base_version
        self.write_secret(key_hash)

    def fence(self) -> None:
        """Write the secret again unchanged."""
        self.may_write()
        assert self.live
        self.write_secret(self.value)
        self.record(edits.RenewClaim(len(self.versions), self.versions[-1].created))

    def enable(self, key_hash: str) -> None:
        """Enable the served key."""
        self.may_write()
        assert key_hash == self.value, "only what is served is enabled"
        self.keys[key_hash] = replace(self.keys[key_hash], disabled=False)
        self.hands_on.discard(key_hash)

    def roll_back(self, claim: Claim, version: int, *, enable: bool) -> None:
        """Serve an old key again."""
        assert claim.key is not None
        assert self.versions[version - 1].digest == claim.key, "the version holds another value"
        self.record(edits.AcquireClaim(claim))
        if enable:
            self.may_write()
            self.keys[claim.key] = replace(self.keys[claim.key], disabled=False)
            self.hands_on.discard(claim.key)
        assert self.works(claim.key), "a dead key is published"
        self.publish(claim.key, claim)
        entry = self.known.find_retiring_key(claim.key)
        assert entry is not None
        served = replace(build_restored_key(self.observe(), entry), compromised=False)
        self.record(
            edits.PromoteKey(keep_last_observed_version(self.known, served), Reason.PUT_ASIDE)
        )

    def promoted(self, key: IssuedKey, claim: Claim) -> ServedKey:
        """The record of the new key that was just published."""
        return ServedKey(
            hash=key.hash,
            value_sha256=key.hash,
            minted_by_us=True,
            workspace=None,
            minted_at=self.now,
            claimed_at=claim.started_at,
            published_at=self.versions[-1].created,
            due_from=self.now,
            secret_version=len(self.versions),
            secret_created_time=self.versions[-1].created,
            terms=extract_key_terms(key),
        )

    def check_removal(self, key_hash: str) -> None:
        """Check, by what the world knows, that a key may be disabled or deleted now."""
        assert key_hash != self.value, "a served key is removed"
        assert self.live, "a key is removed while nothing can be read"
        key, entry = self.keys[key_hash], self.known.find_retiring_key(key_hash)
        assert entry is not None, "a key is removed that no entry names"
        known = parse_marker(key.name) is not None or key_hash in self.last_served
        assert known, "a foreign key is removed"
        served_until = self.last_served.get(key_hash)
        by_word = entry.removal is RemovalMode.AT_ONCE and not entry.never_served
        if served_until is None or by_word:
            return
        policy = self.target.policy
        assert self.now - served_until >= policy.grace, "a grace is cut short"
        quiet = (
            key.last_used_at is not None and self.now - key.last_used_at >= policy.drain.quiet_for
        )
        assert quiet or key.disabled, "a key in use is disabled"


def own_keys(world: World) -> list[IssuedKey]:
    """The keys of the account that bear this installation's marker."""
    found = []
    for key in world.keys.values():
        marker = parse_marker(key.name)
        if marker is not None and marker.installation == INSTALLATION:
            found.append(key)
    return found
