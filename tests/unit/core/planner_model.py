"""An in-memory model that executes plans for one target, with its secret, ledger and account.

No call fails or lags, but a run can be interrupted before any write to simulate a crash. The model
knows what the planner can only infer: when each key was last served, and what an operator did.
`World.execute` checks each action against that knowledge, and not against the ledger.
"""

from collections.abc import Mapping
from copy import replace
from dataclasses import dataclass, field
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
    NeedKeyActivity,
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
from tests.support.samples.builders import IDENTITY, INSTALLATION, NOW, SETTINGS, h


class SimulatedCrash(Exception):
    """Raised in place of a write to simulate a crash of the process."""


@dataclass(frozen=True)
class Version:
    """One version of the secret: its creation time and the digest of the target's field."""

    created: datetime
    digest: str | None
    readable: bool = True


@dataclass
class World:
    """The state of Vault and OpenRouter, and a record of what operators did to it.

    Attributes:
        last_served: the last time that each value was in the secret.
        manually_disabled: the keys that an operator disabled.
        ledger_lost: whether the ledger was ever deleted or restored from an older copy.
        writes_left: how many more writes succeed before a crash, or None for no crash.
        executed: the codes of the executed actions, in order.
    """

    target: Target
    now: datetime = NOW
    keys: dict[str, IssuedKey] = field(default_factory=dict)
    versions: list[Version] = field(default_factory=list)
    ledger: Ledger | None = None
    ledger_version: int = 0
    ledger_created: datetime | None = None
    last_served: dict[str, datetime] = field(default_factory=dict)
    manually_disabled: set[str] = field(default_factory=set)
    ledger_lost: bool = False
    request: OperatorRequest | None = None
    writes_left: int | None = None
    id_count: int = 0
    executed: list[str] = field(default_factory=list)

    # Reads.

    @property
    def live(self) -> bool:
        """Whether the secret can be read."""
        return bool(self.versions) and self.versions[-1].readable

    @property
    def value(self) -> str | None:
        """The digest of the value that applications read, if there is one."""
        return self.versions[-1].digest if self.live else None

    def new_id(self, kind: str) -> str:
        """Return a new, unique id of sixteen hex digits."""
        self.id_count += 1
        return h(f"{kind} {self.id_count}")[:16]

    def observe(self) -> Snapshot:
        """Return a snapshot that contains only the ledger and the secret's metadata."""
        created = self.versions[-1].created if self.versions else None
        self.request = self.request.with_baseline(self.ledger) if self.request is not None else None
        return Snapshot(
            target=self.target,
            identity=IDENTITY,
            settings=SETTINGS,
            claim_ids=ClaimIds(self.new_id("op"), self.new_id("nonce")),
            now=self.now,
            store_now=self.now,
            observed_ledger=ObservedLedger(self.ledger_version, self.ledger_created, self.ledger),
            secret=ObservedSecret(len(self.versions), created, self.live),
            request=self.request,
        )

    def satisfy(self, snapshot: Snapshot, need: ObservationNeed) -> Snapshot:
        """Return the snapshot extended with the observation that `need` asks for."""
        match need:
            case NeedSecretValue():
                value = ObservedValue(self.value)
                return replace(snapshot, secret=replace(snapshot.secret, value=value))
            case NeedSecretVersions(versions):
                digests = {n: self.versions[n - 1].digest for n in versions}
                return replace(snapshot, version_digests={**snapshot.version_digests, **digests})
            case NeedKeyLookup(key):
                lookups: Mapping[str, KeyLookupResult] = {
                    **snapshot.lookups,
                    key: KeyLookupResult(self.keys.get(key)),
                }
                return replace(snapshot, lookups=lookups)
            case NeedKeyActivity(key):
                return replace(snapshot, last_active_days={**snapshot.last_active_days, key: None})
            case NeedKeyListing():
                return replace(snapshot, listing=self._listing(snapshot))
            case NeedServedKeyProbe():
                return replace(snapshot, served_key_accepted=self.works(self.value))

    def _listing(self, snapshot: Snapshot) -> TargetListing:
        """Return a listing of every workspace that the target names."""
        return TargetListing(dict(self.keys), is_fresh=True, started_at=snapshot.now)

    def works(self, key_hash: str | None) -> bool:
        """Return whether OpenRouter accepts the key."""
        key = self.keys.get(key_hash or "")
        return key is not None and not key.disabled

    # Writes.

    def write_secret(self, digest: str | None, *, readable: bool = True) -> None:
        """Write a new version of the secret, and record that the old value was served until now."""
        self.tick()
        self.versions.append(Version(self.now, digest, readable))
        self.tick()

    def write_ledger(self, ledger: Ledger | None) -> None:
        """Write the ledger. None simulates its loss."""
        self.ledger = ledger
        self.ledger_version += 1
        self.ledger_created = self.now

    def tick(self, by: timedelta = timedelta(microseconds=1)) -> None:
        """Advance the clock, and record usage of the served key."""
        self.now += by
        if self.value is not None:
            self.last_served[self.value] = self.now
            if self.value in self.keys:
                key = self.keys[self.value]
                used = replace(key, last_used_at=self.now, usage=(key.usage or 0.0) + 0.01)
                self.keys[self.value] = used

    def run(self, *, listing: bool = False) -> Plan:
        """Observe, plan and execute until no action is left, and return the last plan."""
        for _ in range(40):
            snapshot = self.observe()
            if listing:
                snapshot = self.satisfy(snapshot, NeedKeyListing())
            plan = self.resolve_plan(snapshot)
            if plan.action is None:
                return plan
            self.execute(plan.action)
            self.executed.append(plan.action.code)
        raise AssertionError(f"no end of plans: {self.executed[-12:]}")

    def resolve_plan(self, snapshot: Snapshot) -> Plan:
        """Plan repeatedly, supplying the requested observations, until the plan needs no more."""
        for _ in range(12):
            plan = plan_target(snapshot)
            if not plan.needs:
                return plan
            for need in plan.needs:
                snapshot = self.satisfy(snapshot, need)
        raise AssertionError(f"no end of needs: {plan}")

    def count_write(self) -> None:
        """Count one write, or raise `SimulatedCrash` if no writes are left."""
        if self.writes_left == 0:
            raise SimulatedCrash
        if self.writes_left is not None:
            self.writes_left -= 1

    def record(self, edit: edits.LedgerEdit) -> None:
        """Apply an edit to the ledger."""
        self.count_write()
        if isinstance(edit, CreateLedger):
            self.write_ledger(edit.ledger)
        else:
            self.write_ledger(edit.apply(self.existing_ledger))

    @property
    def existing_ledger(self) -> Ledger:
        """The ledger, which must exist."""
        assert self.ledger is not None
        return self.ledger

    def execute(self, action: Action) -> None:
        """Execute an action, with the writes in the engine's order, and check that it is safe."""
        match action:
            case UpdateLedger(edit):
                self.record(edit)
            case RotateKey(claim, new, leaked):
                self.record(edits.AcquireClaim(claim, mark_compromised=leaked))
                key = self.create_key(new)
                self.publish(key.hash, claim)
                self.record(edits.PromoteKey(self.promoted(key, claim)))
            case RollBackKey(claim, version, enable):
                self.roll_back(claim, version, enable=enable)
            case EnableServedKey(key_hash):
                self.enable(key_hash)
            case SetKeyLimit(key_hash, limit):
                self.count_write()
                self.keys[key_hash] = replace(
                    self.keys[key_hash],
                    limit=limit.amount,
                    limit_reset=limit.reset,
                    include_byok_in_limit=limit.include_byok,
                )
            case DisableOldKey(claim):
                assert claim.key is not None
                self.record(edits.AcquireClaim(claim))
                self.count_write()
                self.check_removal(claim.key)
                self.keys[claim.key] = replace(self.keys[claim.key], disabled=True)
                self.manually_disabled.discard(claim.key)
                self.record(edits.RecordKeyDisabled(claim.key, self.now))
            case DeleteOldKey(claim):
                assert claim.key is not None
                self.record(edits.AcquireClaim(claim))
                self.count_write()
                self.check_removal(claim.key)
                assert self.keys[claim.key].disabled, "only a disabled key is deleted"
                del self.keys[claim.key]
                self.record(edits.RecordKeyDeleted(claim.key))
            case FenceSecret(claim, then):
                self.record(edits.AcquireClaim(claim))
                self.fence()
                self.record(then)
            case RecoverClaim():
                if action.fence:
                    self.record(edits.TakeOverClaim(IDENTITY.holder, self.now))
                    self.fence()
                self.record(action.edit)

    def create_key(self, new: NewKeySpec) -> IssuedKey:
        """Create a key."""
        self.count_write()
        key_hash = h(f"key {self.new_id('key')}")
        self.keys[key_hash] = IssuedKey(
            key_hash, new.name, disabled=False, created_at=self.now, usage=0.0
        )
        return self.keys[key_hash]

    def publish(self, key_hash: str, claim: Claim) -> None:
        """Write a key to the secret."""
        self.count_write()
        assert len(self.versions) == claim.base_version
        self.write_secret(key_hash)

    def fence(self) -> None:
        """Rewrite the secret with the same value, so that a late check-and-set write would fail."""
        self.count_write()
        assert self.live
        self.write_secret(self.value)
        self.record(edits.RenewClaim(len(self.versions), self.versions[-1].created))

    def enable(self, key_hash: str) -> None:
        """Enable the served key."""
        self.count_write()
        assert key_hash == self.value, "only what is served is enabled"
        self.keys[key_hash] = replace(self.keys[key_hash], disabled=False)
        self.manually_disabled.discard(key_hash)

    def roll_back(self, claim: Claim, version: int, *, enable: bool) -> None:
        """Serve an old key again."""
        assert claim.key is not None
        assert self.versions[version - 1].digest == claim.key, "the version holds another value"
        self.record(edits.AcquireClaim(claim))
        if enable:
            self.count_write()
            self.keys[claim.key] = replace(self.keys[claim.key], disabled=False)
            self.manually_disabled.discard(claim.key)
        assert self.works(claim.key), "an invalid key is published"
        self.publish(claim.key, claim)
        entry = self.existing_ledger.find_retiring_key(claim.key)
        assert entry is not None
        served = replace(build_restored_key(self.observe(), entry), compromised=False)
        self.record(
            edits.PromoteKey(
                keep_last_observed_version(self.existing_ledger, served), Reason.PUT_ASIDE
            )
        )

    def promoted(self, key: IssuedKey, claim: Claim) -> ServedKey:
        """Build the ledger's record of the new key that was just published."""
        return ServedKey(
            hash=key.hash,
            value_sha256=key.hash,
            created_by_rotator=True,
            workspace=None,
            created_at=self.now,
            claimed_at=claim.started_at,
            published_at=self.versions[-1].created,
            due_from=self.now,
            secret_version=len(self.versions),
            secret_created_time=self.versions[-1].created,
            terms=extract_key_terms(key),
        )

    def check_removal(self, key_hash: str) -> None:
        """Assert, from the model's own records, that the key may be disabled or deleted now."""
        assert key_hash != self.value, "a served key is removed"
        assert self.live, "a key is removed while nothing can be read"
        key, entry = self.keys[key_hash], self.existing_ledger.find_retiring_key(key_hash)
        assert entry is not None, "a key is removed that no entry names"
        is_managed = parse_marker(key.name) is not None or key_hash in self.last_served
        assert is_managed, "a foreign key is removed"
        served_until = self.last_served.get(key_hash)
        immediate_removal = entry.removal is RemovalMode.AT_ONCE and not entry.never_served
        if served_until is None or immediate_removal:
            return
        policy = self.target.policy
        assert self.now - served_until >= policy.grace, "a grace is cut short"
        quiet = (
            key.last_used_at is not None and self.now - key.last_used_at >= policy.drain.quiet_for
        )
        assert quiet or key.disabled, "a key in use is disabled"


def own_keys(world: World) -> list[IssuedKey]:
    """Return the account's keys that carry this installation's marker."""
    keys = []
    for key in world.keys.values():
        marker = parse_marker(key.name)
        if marker is not None and marker.installation == INSTALLATION:
            keys.append(key)
    return keys
