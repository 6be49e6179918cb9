"""The promises, judged for several targets and processes, with people's hands beside them.

What the lab's `Promises` check is checked here by the policy that the acting process goes
by. A person may break a promise by hand. What he broke is excused, and no more than that:

* a target whose value he removed, or which he made serve a dead key, until it serves a
  working key again, and only while it serves that very value; and so where he disables or
  deletes an old key, or has it stopped as leaked, after it was let in for a way back to it, right
  before it is published;
* a disable or delete that lands after its key was put back, by hand or by a rollback, later
  than the fresh read that allowed it, since the provider has no conditional request; and in
  the same way a delete of a key that he enabled after the look that allowed it;
* a key that he put back, and whose version he erased by making the secret anew before any
  process had written of it: that one time of being served leaves no trace;
* a key that he enabled and disabled again: its quarantine counts from a disable that we saw,
  and so it does where a disable that was sent before he enabled the key lands only after that;
* a target that he suspended or ended: no key of it has to work until it is active again and its
  served key was enabled, and the quarantine of all its keys counts from there;
* a claim that he took away with the ledger: its holder may act on it until it would have
  expired, for it cannot know before it next writes there;
* a claim in a ledger that he deleted with all its versions, for as long as a claim stands: the
  numbers begin anew, and a check-and-set prepared before may fit;
* a write that was read for before he made the secret anew: its version may fit again;
* a cap of which consumers spent after the look that the new key's limit was taken from, or
  whose key was pasted so late that the ledger did not record it before the create was sent. The
  create may land much later, but its key is never published over the pasted one.
"""

from __future__ import annotations

import contextlib
import hashlib
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from functools import partial
from typing import Any

from rotator.core.keys.marker import parse_marker
from rotator.core.keys.model import IssuedKey, NewKeySpec
from rotator.core.ledger.codec import LedgerDecodeError
from rotator.core.ledger.model import ClaimKind, Ledger, RetirementPolicy
from rotator.core.reasons import Reason
from rotator.core.scheduling.windows import find_next_opening
from rotator.core.target import AccessState, DeadlineAction, Target
from rotator.events import (
    Event,
    KeyCreate,
    Phase,
    Result,
    SecretFence,
    SecretPublish,
    StepSettled,
)
from rotator.ports import UnsettledIntent
from tests.simulation.spend_invariants import Money
from tests.support.fakes.audit import FakeTrail
from tests.support.fakes.issuer import FakeAccount
from tests.support.fakes.vault import Entry, FakeLedgers, FakeVault
from tests.unit.engine.invariants import (
    FIELD,
    BrokenPromiseError,
    Promises,
    around_key,
    claim_ends,
    key_in,
)

COMMAND_TRIES = 600.0
"""Seconds after which a command gives up."""

OTHER = "OTHER"
WHOLE_SECOND = timedelta(seconds=1)
"""Vault's ``Date`` has whole seconds, so that what is judged by it may be early by a part."""


@dataclass(frozen=True, slots=True)
class Sent:
    """The call whose effect comes to pass, maybe long after it was sent.

    Attributes:
        holder: the process that sent it.
        at: when.
        local: when, by the process's clock.
        read_at: for a removal or a write of the secret, when the process had last seen the secret.
        intent: the last thing that the process had written into the trail.
        target: what that is about, as configured for the process; None where it is not.
        file: names of the targets that the process has in its configuration.
        recorded: the key that the target's ledger recorded as served, or None.
    """

    holder: str
    at: datetime
    local: datetime
    read_at: datetime | None
    intent: Event | None
    target: Target | None
    file: frozenset[str]
    recorded: str | None


_ON_REQUEST = frozenset({Reason.REQUESTED, Reason.COMPROMISED, Reason.OVERWRITE_FOREIGN})
_SCHEDULED = frozenset({Reason.EVERY, Reason.CRON, Reason.MAX_AGE})
_LATE = timedelta(minutes=1)
_READ = timedelta(seconds=22)
"""How old the read before a removal may be: ten seconds, a stale answer, and two slow calls."""

_LOOK = timedelta(seconds=20)
"""How old the look before a delete may be, and the time that its calls take."""

_BEFORE = tuple(timedelta(minutes=each) for each in (0, 1, 2, 4, 6, 10))


def _open(opens: Callable[[datetime], datetime], sent: Sent) -> bool:
    """Tell whether windows were open, by either clock, when a call was sent or decided on."""
    moments = [at - each for at in (sent.at, sent.local) for each in _BEFORE]
    return any(opens(each) <= each for each in moments)


class Judge(Promises):
    """What must hold at every port call.

    Attributes:
        sent: the call whose effect comes to pass.
        named: every target that ever was configured, as it was last.
        listed_at: by process, as of when its last listing showed the account.
        blind: the processes whose last listing was another account's.
        values: by path, the plaintexts that consumers were served, by hash.
        enabled_at: by hash, when a person last enabled the key.
        ended_at: by hash, when a person last disabled or deleted the key, or it was disabled as leaked.
        tried_at: by hash, when a process last tried the key, and it was let in.
        spent: by hash, each time that consumers spent much, and what was left before.
        may_retire: by target, how often operators asked that all old keys be retired.
        asked: by target, how often operators asked for a rotation.
        retired_by: hashes of the keys that were retired for that.
        emergencies: the processes that were told of leaked keys, each with their hashes. They wait
            for nobody.
        asked_settings: by process and target, when it last asked for the target's settings.
        access_since: by target, when it was last suspended, ended or resumed.
        paused_at: by target, since when its ledger says that no key may work.
        paused_until: by target, until when its ledger last said so.
    """

    def __init__(
        self,
        account: FakeAccount,
        vault: FakeVault,
        trail: FakeTrail,
        *,
        claim_timeout: timedelta,
        resync: timedelta,
        targets: tuple[Target, ...],
        caches: tuple[timedelta, ...],
    ) -> None:
        self.caches = {each.name: cache for each, cache in zip(targets, caches, strict=True)}
        self.named = {each.name: each for each in targets}
        self.owner: dict[str, str] = {}
        self.serving: dict[str, str | None] = dict.fromkeys(self.named)
        self.put_at: dict[str, datetime] = {}
        self.served_since: dict[str, datetime] = {}
        self.by_hand: set[tuple[str, str | None]] = set()
        self.others: dict[str, str | None] = {each.secret.path: "stays" for each in targets}
        self.deleted_others: dict[str, str | None] = {}
        self.values: dict[str, dict[str, str]] = {each.secret.path: {} for each in targets}
        self.strangers: set[str] = set()
        self.put_freely: set[str] = set()
        self.enabled_at: dict[str, datetime] = {}
        self.ended_at: dict[str, datetime] = {}
        self.tried_at: dict[str, datetime] = {}
        self.spent: defaultdict[str, list[tuple[datetime, float | None]]] = defaultdict(list)
        self.may_retire: Counter[str] = Counter()
        self.asked: Counter[str] = Counter()
        self._rotated_for_it: set[tuple[str, str]] = set()
        self._replaces: set[str] = set()
        self.retired_by: set[str] = set()
        self._served_before: dict[str, datetime | None] = {}
        self._replaced_at: dict[str, datetime] = {}
        self._disabled_again: set[str] = set()
        self._touched_at: dict[str, datetime] = {}
        self._begun_anew: dict[str, datetime] = {}
        self._taken: list[tuple[str, str, datetime]] = []
        self._compromised_at: dict[str, datetime] = {}
        self._overwritten: set[str] = set()
        self.seen: dict[tuple[str, str], datetime] = {}
        self.listed_at: dict[str, datetime] = {}
        self.sent: Sent | None = None
        self.renamed: set[str] = set()
        self.blind: set[str] = set()
        self.recreated_at: dict[str, datetime] = {}
        self.handing = False
        self.asked_settings: dict[tuple[str, str], datetime] = {}
        self.access_since: dict[str, datetime] = {}
        self.paused_at: dict[str, datetime] = {}
        self.paused_until: dict[str, datetime] = {}
        self._digests: dict[str, tuple[Entry, str | None]] = {}
        self._writes = 0
        self._checked: tuple[int, ...] = ()
        self.claim_timeout = claim_timeout
        self.resync = resync
        self.emergencies: dict[str, frozenset[str]] = {}
        self.money = Money(account, vault)
        super().__init__(account, vault, trail, targets, timedelta())
        account.on_enable = self._before_enable

    # The truth.

    def served_hash(self, path: str) -> str | None:
        versions = self.vault.paths.get(path)
        if not versions:
            return None
        last = versions[-1]
        known = self._digests.get(path)
        if known is not None and known[0] is last and last.data is not None:
            return known[1]
        value = (last.data or {}).get(FIELD)
        digest = None
        if value is not None:
            key = key_in(value)
            digest = hashlib.sha256(key.encode()).hexdigest()
            self.values[path][digest] = key
        self._digests[path] = (last, digest)
        return digest

    def document(self, name: str) -> dict[str, Any] | None:
        """Return a target's ledger as it stands, as JSON."""
        return self.vault.current(f"{FakeLedgers.prefix}targets/{name}")

    def recorded(self, name: str) -> str | None:
        """Return the hash of the key that a target's ledger records as served, or None."""
        return ((self.document(name) or {}).get("served") or {}).get("hash")

    def book(self, name: str) -> Ledger | None:
        """Return a target's ledger, or None where it cannot be used."""
        try:
            return self.ledger(name)
        except LedgerDecodeError:
            return None

    def erase(self, target: Target) -> None:
        """A person makes the secret anew: what was put back and not seen yet leaves no trace."""
        self.note_served()
        served, seen = self.serving[target.name], self.recorded(target.name)
        self.recreated_at[target.secret.path] = self.account.now()
        if served is None or served == seen:
            return
        before = self._served_before[served]
        self.serving[target.name] = None
        if before is None:
            del self.last_served[served]
        else:
            self.last_served[served] = before

    def note_served(self) -> None:
        """Note what is served now, and until when the one before was."""
        now = self.account.now()
        for target in self.targets:
            served = self.served_hash(target.secret.path)
            before = self.serving.get(target.name)
            if before is not None:
                self.last_served[before] = now
            if served != before:
                if before is not None:
                    self.owner[before] = target.name
                    if self.recorded(target.name) == before or before not in self._replaced_at:
                        self._replaced_at[before] = now
                self.serving[target.name] = served
                self.served_since[target.name] = now
                if served is not None:
                    self._served_before[served] = self.last_served.get(served)
                    self.put_at[served] = now
                    self.owner[served] = target.name
            if served is not None:
                self.last_served[served] = now

    def time_passed(self) -> None:
        """Consumers use what they have read, until they read again."""
        self.note_served()
        now = self.account.now()
        for key_hash, last in self.last_served.items():
            key = self.account.keys.get(key_hash)
            if key is None or key.disabled or key_hash in self.account.refuses:
                continue
            used = min(now, last + self.caches[self.owner[key_hash]])
            if key.last_used_at is None or used - key.last_used_at > WHOLE_SECOND:
                usage = (key.usage or 0.0) + 0.01
                spent = replace(key.credits, total=usage)
                self.account.change(key_hash, last_used_at=used, usage=usage, credits=spent)

    # What people do.

    def disabled_by_hand(self, key_hash: str) -> None:
        """A key goes off as if a person did it, maybe one that was disabled before."""
        if key_hash in self._disabled_since:
            self._disabled_again.add(key_hash)

    def compromised(self, name: str) -> None:
        """An operator says that every key of a target is compromised."""
        self._compromised_at[name] = self.account.now()

    def overwritten(self, name: str) -> None:
        """An operator allows that a foreign value is overwritten."""
        self._overwritten.add(name)

    def delete_ledger(self, name: str) -> None:
        """A person is about to delete a ledger with all its versions: their numbers begin anew."""
        self.touch_ledger(name)
        self._begun_anew[f"{FakeLedgers.prefix}targets/{name}"] = self.account.now()

    def touch_ledger(self, name: str) -> None:
        """A person is about to change a ledger: remember the claim that stands in it."""
        now = self.account.now()
        self._touched_at[name] = now
        versions = self.vault.paths.get(f"{FakeLedgers.prefix}targets/{name}")
        claim = (versions[-1].data or {}).get("claim") if versions else None
        if versions and isinstance(claim, dict):
            ends = claim_ends(versions[-1].created_time, claim)
            self._taken.append((claim["holder"], claim["kind"], ends))

    @contextlib.contextmanager
    def hand(self) -> Iterator[None]:
        """What is done inside is done by a person."""
        self.handing = True
        try:
            yield
        finally:
            self.handing = False
        self.note_served()
        for name in self.named:
            served = self.serving.get(name)
            if served is None or not self.account.accepts(served):
                self.by_hand.add((name, served))
        self.check()

    # At every instant.

    def check(self) -> None:
        account = self.account
        now = (self._writes, getattr(account, "changes", 0), len(account.refuses))
        if now == self._checked:
            return
        self._checked = now
        self.note_served()
        for name, target in self.named.items():
            served = self.serving[name]
            if self._is_paused(target, served):
                pass
            elif served is not None and self.account.accepts(served):
                self.began.add(name)
                if self.by_hand:
                    self.by_hand = {each for each in self.by_hand if each[0] != name}
            elif served is not None and self._ended_before_publish(served):
                self.by_hand.add((name, served))
            elif name in self.began and (name, served) not in self.by_hand:
                what = "serves a dead key" if served else "serves nothing any more"
                raise BrokenPromiseError(f"{name} {what}")
            if served is not None:
                self._check_not_given_up(name, served)
            self._check_other_field(target.secret.path)

    def _ended_before_publish(self, served: str) -> bool:
        """Tell whether a person took a key away after it was tried, less than a claim's time ago.

        Nothing at OpenRouter or Vault could make that publish depend on it.
        """
        ended, tried = self.ended_at.get(served), self.tried_at.get(served)
        if ended is None or tried is None or ended < tried:
            return False
        return self.account.now() - tried <= self.claim_timeout

    def _check_other_field(self, path: str) -> None:
        """Check that the field that is not ours is as a person left it.

        A soft delete makes no version, so that check-and-set cannot tell a write that was
        read before it: such a write brings the fields back as they were.
        """
        data = self.vault.current(path)
        if data is None or data.get(OTHER) == self.others[path]:
            return
        if self.others[path] is None and data.get(OTHER) == self.deleted_others.get(path):
            self.others[path] = self.deleted_others[path]
            return
        raise BrokenPromiseError("a foreign field was changed")

    def _check_not_given_up(self, name: str, served: str) -> None:
        entries = (self.document(name) or {}).get("retiring")
        if not entries or served in self.put_freely:
            return
        for entry in entries:
            if entry["hash"] == served and entry["never_served"]:
                raise BrokenPromiseError(f"{name} serves a key that was given up")

    def _claimed(self, holder: str, kinds: set[ClaimKind], intent: Event) -> bool:
        allowed = set(ClaimKind) if intent.name == "secret.fence" else kinds
        now, path = self.vault.now(), f"{FakeLedgers.prefix}targets/{intent.target}"
        if self._has_begun_anew(path):
            return True
        versions = self.vault.paths.get(path)
        claim = (versions[-1].data or {}).get("claim") if versions else None
        if versions and isinstance(claim, dict) and claim["holder"] == holder:
            ends = claim_ends(versions[-1].created_time, claim)
            if claim["kind"] in allowed and now < ends:
                return True
        return any(
            by == holder and kind in allowed and now < ends for by, kind, ends in self._taken
        )

    # Before each effect.

    def _before_make(self, new: NewKeySpec) -> None:
        if self.handing:
            return
        marker = parse_marker(new.name)
        assert marker is not None
        if new.name in self._names:
            raise BrokenPromiseError(f"{new.name} is made a second time")
        self._names.add(new.name)
        sent, book = self.sent, self.book(marker.target)
        assert sent is not None
        self._check_may_work(marker.target, "made")
        if sent.target is None:
            raise BrokenPromiseError(f"a key is made for {marker.target}, which is not configured")
        served = self.account.keys.get(self.serving[marker.target] or "")
        if book is None or book.served is None:
            return
        known = served is not None and self.put_at.get(served.hash, sent.at) <= sent.at
        if served is not None and known and book.served.hash == sent.recorded == served.hash:
            self._check_cap(sent, new, served)
        self._check_due(sent.target, book, sent)

    def _check_cap(self, sent: Sent, new: NewKeySpec, old: IssuedKey) -> None:
        """Check that a rotation does not lift a cap."""
        assert sent.target is not None
        settings = sent.target.key
        resets = (settings.limit_reset or old.limit_reset) is not None
        if old.limit is None or (settings.limit is not None and resets):
            return
        limited_at = self.account.limited_at.get(old.hash)
        if limited_at is not None and limited_at >= sent.at - self.claim_timeout:
            return  # the process may have seen it as it was before
        most = old.limit if resets else old.limit_remaining or 0.0
        for spent_at, before in self.spent[old.hash]:
            if spent_at >= sent.at - self.claim_timeout:
                most = max(most, before or 0.0)
        marker = parse_marker(old.name)
        made_for_it = marker is not None and marker.target == sent.target.name
        if settings.limit is not None and not made_for_it:
            # That key's limit was chosen for another use. The target's counts, less what the key spent.
            most += max(settings.limit - old.limit, 0.0)
        most = max(most, 0.0)  # a key may spend more than its limit: the last call is not cut off
        if new.limit is None or new.limit > most:
            raise BrokenPromiseError(f"the new key's limit is {new.limit}, not at most {most}")

    def _check_due(self, target: Target, book: Ledger, sent: Sent) -> None:
        """Check that a rotation by schedule is not early, whatever the clocks say."""
        reason = sent.intent.reason if sent.intent is not None else None
        policy, served = target.policy, book.served
        late = self.account.now() - sent.at > _LATE
        overtaken = any(holder == sent.holder for holder, _, _ in self._taken)  # by an emergency
        if reason not in _SCHEDULED or served is None or late or overtaken:
            return
        age, least = self.account.now() - served.due_from, policy.min_age
        if policy.every is not None:
            least = policy.every - policy.jitter
        if policy.max_age is not None:
            least = min(least, policy.max_age)
        if age < least:
            raise BrokenPromiseError(f"{target.name} is rotated at the age of {age}: {reason}")
        opens = partial(find_next_opening, policy) if reason != Reason.MAX_AGE else None
        if opens is not None and not _open(opens, sent):
            raise BrokenPromiseError(f"{target.name} is rotated outside its windows")

    def _where_served(self, key_hash: str) -> list[str]:
        return [name for name, served in self.serving.items() if served == key_hash]

    def _is_in_use(self, key_hash: str, *, paused: bool = False) -> bool:
        """Tell whether a key is served where its remover had to know it.

        One that leaked goes wherever it is served. Each target is looked at once for each resync. If
        the key goes because its target was paused, that waits for no other paused target, and for none
        that its remover does not have in its file. The target itself may be active again meanwhile.
        """
        served = {each for each in self._where_served(key_hash) if not paused or self._needs(each)}
        if not self.leaked_from(key_hash) and any(
            not self._may_be_unseen(name, key_hash, self.served_since[name]) for name in served
        ):
            return True
        self.by_hand |= {(name, key_hash) for name in self._where_served(key_hash)}
        return False

    def _needs(self, name: str) -> bool:
        sent = self.sent
        known = sent is not None and name in sent.file
        if sent is not None and sent.intent is not None and sent.intent.target == name:
            return False
        return (
            known and name not in self.paused_at and self.named[name].access is AccessState.ACTIVE
        )

    def _may_be_unseen(self, name: str, key_hash: str, since: datetime) -> bool:
        """Tell whether the remover of a key cannot know yet, or ever, that a target got it.

        What is put into a field that it does not have in its file is known by a ledger, or not at all;
        and that is read once for each resync.
        """
        book, sent, read_at = self.book(name), self.sent, self.account.now() - self.resync
        outside = sent is not None and name not in sent.file
        versions = self.vault.paths.get(f"{FakeLedgers.prefix}targets/{name}", [])
        then = [each.data for each in versions if each.created_time <= read_at][-1:]
        known = book is not None and book.tracks_key(key_hash) and key_hash in str(then)
        return since > read_at or (outside and not known)

    def _changed_since_read(self, key_hash: str) -> bool:
        """Tell whether the key was put back after its remover had last seen the secret."""
        last = self.last_served.get(key_hash)
        read_at = self.sent.read_at if self.sent is not None else None
        if read_at is None or last is None or last <= read_at:
            return False
        if self.sent is not None and self.sent.at - read_at > _READ:
            return False
        if self.put_at[key_hash] <= read_at or key_hash not in self.put_freely:
            return False
        self.by_hand |= {(name, key_hash) for name in self._where_served(key_hash)}
        return True

    def _before_disable(self, key_hash: str) -> None:
        now, key = self.account.now(), self.account.keys[key_hash]
        self.time_passed()
        if key.disabled:
            return
        enabled_at = self.enabled_at.get(key_hash)
        if enabled_at is not None and now - enabled_at < _LOOK:
            self.disabled_by_hand(key_hash)  # it was on for so short that nobody saw it
        if self.handing or not self._undoes_a_hand(key_hash):
            self._disabled_since[key_hash] = now
        if self.leaked_from(key_hash):
            self.ended_at[key_hash] = now
        if self.handing or self._changed_since_read(key_hash):
            return
        paused = self._is_switched_off(key_hash)
        if self._is_in_use(key_hash, paused=paused):
            raise BrokenPromiseError(f"{key_hash[:8]} disabled while served")
        if paused:
            return
        self._check_ours(key_hash, "disabled")
        if self._where_served(key_hash) and not self.leaked_from(key_hash):
            return  # for who could not know that, its grace period began long ago
        last, name, sent = self.last_served.get(key_hash), self.owner.get(key_hash), self.sent
        assert sent is not None
        if last is None or name is None or self._asked_to_go(key_hash, name, sent):
            return
        remover = sent.intent.target if sent.intent is not None else name
        if name != remover and self._may_be_unseen(name, key_hash, self.put_at[key_hash]):
            return  # nor could anybody know that another target has had it since
        self._check_drained(key_hash, name, sent, now - last)

    def _before_enable(self, key_hash: str) -> None:
        """A served key is enabled without a claim, so that may have been decided just before."""
        if self.handing or self.sent is None or self.sent.intent is None:
            return
        self._check_may_work(self.sent.intent.target or "", "enabled", self.claim_timeout)
        if key_hash in self.emergencies.get(self.sent.holder, ()):
            raise BrokenPromiseError(f"{key_hash[:8]} is enabled by who was told that it leaked")
        for name in self.leaked_from(key_hash, self.sent.at - self.claim_timeout):
            raise BrokenPromiseError(f"{key_hash[:8]} leaked from {name}, and is enabled")

    def _check_may_work(self, name: str, what: str, since: timedelta = timedelta()) -> None:
        """Check that the ledger did not say yet that no key may work, when a call was sent."""
        paused_at, sent = self.paused_at.get(name), self.sent
        if sent is None or any(by == sent.holder and sent.at < ends for by, _, ends in self._taken):
            return  # who has lost a claim cannot know
        if paused_at is not None and sent.at > paused_at + since:
            raise BrokenPromiseError(f"a key is {what} for {name}, which is paused")

    def _is_switched_off(self, key_hash: str) -> bool:
        """Tell whether a key goes because the ledger said so when the call was sent.

        That may be long ago: then its target is active again, and has it enabled once more.
        """
        name = (self.sent.intent.target if self.sent and self.sent.intent else None) or ""
        until = self.account.now() if name in self.paused_at else self.paused_until.get(name)
        if name in self._touched_at and self.named[name].access is not AccessState.ACTIVE:
            until = self.account.now()  # what the ledger said of it was lost with the ledger
        if until is not None and until == self._touched_at.get(name):
            # A person damaged the ledger, and the holder of its claim cannot know that yet.
            until += self.claim_timeout
        if self.sent is None or until is None or until < self.sent.at:
            return False
        self._check_ours(key_hash, "disabled")
        self.paused.add(name)
        return True

    def _undoes_a_hand(self, key_hash: str) -> bool:
        """Tell whether a late disable lands on a key that was enabled by hand in its quarantine."""
        since, enabled_at = self._disabled_since.get(key_hash), self.enabled_at.get(key_hash)
        if self.sent is None or since is None or enabled_at is None:
            return False
        return max(since, self.sent.at) < enabled_at

    def _check_drained(self, key_hash: str, name: str, sent: Sent, since: timedelta) -> None:
        """Check the remover's windows, and grace and drain.

        Those are the remover's, or of the target that served the key last, as its ledger has them; if
        that is damaged, as they are configured.
        """
        book, waits = self.book(name), list[RetirementPolicy]()
        if sent.target is not None:
            policy = sent.target.policy
            if not _open(partial(find_next_opening, policy), sent):
                raise BrokenPromiseError(f"{key_hash[:8]} disabled outside the windows")
            waits.append(RetirementPolicy.from_policy(policy))
        elif sent.intent is not None and (own := self.book(sent.intent.target or "")):
            waits.append(own.policy)  # it has left the configuration
        configured = RetirementPolicy.from_policy(self.named[name].policy)
        waits.append(book.policy if book is not None else configured)
        early = [self._too_early(key_hash, since, each) for each in waits]
        if early and all(early):
            raise BrokenPromiseError(f"{key_hash[:8]} disabled {early[0]}")

    def _too_early(self, key_hash: str, since: timedelta, waits: RetirementPolicy) -> str:
        """Return what forbids to disable a key that was last served so long ago, or nothing."""
        if since < waits.grace:
            return "within its grace period"
        used = self.account.keys[key_hash].last_used_at
        stays = waits.then is DeadlineAction.KEEP or key_hash in self.strangers
        # Being served again between two polls restarts the grace period, but not the deadline.
        replaced_for = self.account.now() - self._replaced_at.get(key_hash, self.account.now())
        over = max(since, replaced_for) >= waits.grace + waits.deadline
        quiet = used is None or self.account.now() - used >= waits.quiet_for
        return "while it is used" if not quiet and (stays or not over) else ""

    def _check_ours(self, key_hash: str, what: str) -> None:
        if key_hash in self.strangers and key_hash not in self.put_at:
            raise BrokenPromiseError(f"{key_hash[:8]} is not ours and was {what}")

    def _asked_to_go(self, key_hash: str, name: str, sent: Sent) -> bool:
        """Tell whether an operator said that the key may go at once."""
        shared = [each for each in self.named.values() if key_hash in self.values[each.secret.path]]
        books = [self.book(each.name) for each in shared]
        entries = [each.find_retiring_key(key_hash) for each in books if each is not None]
        whys = {each.why for each in entries if each is not None}
        touched = self._touched_at.get(name)
        was_lost = touched is not None and touched >= sent.at - self.claim_timeout
        if not whys or (was_lost and sent.holder in self.emergencies):
            return was_lost
        if Reason.RETIRED in whys:
            return key_hash in self.retired_by
        said = [self._compromised_at.get(each.name) for each in shared]
        said_at = max((each for each in said if each is not None), default=None)
        made_at = self.account.keys[key_hash].created_at
        if Reason.COMPROMISED not in whys or said_at is None or made_at is None:
            return False
        # The command itself goes on until a key is served that was made after it was given. What it
        # has called leaked until it gives up, a daemon disables.
        ended_at = said_at + timedelta(seconds=COMMAND_TRIES)
        return made_at <= ended_at or sent.holder.startswith("operator")

    def _before_delete(self, key_hash: str) -> None:
        self.money.note()
        if self.handing or self._changed_since_read(key_hash):
            return
        self.note_served()
        sent = self.sent
        assert sent is not None
        if not self.account.keys[key_hash].disabled:
            enabled_at = self.enabled_at.get(key_hash)
            if enabled_at is not None and enabled_at >= sent.at - _LOOK:
                return
            raise BrokenPromiseError(f"{key_hash[:8]} deleted while enabled")
        if self._is_in_use(key_hash):
            raise BrokenPromiseError(f"{key_hash[:8]} deleted while served")
        self._check_ours(key_hash, "deleted")
        since, last = self._disabled_since.get(key_hash), self.last_served.get(key_hash)
        if since is None or last is None or key_hash in self._disabled_again:
            return
        since = min(since, self.paused_at.get(self.owner[key_hash], since))
        deleter = sent.intent.target if sent.intent is not None else None
        book = self.book(deleter or self.owner[key_hash])
        waits = (
            RetirementPolicy.from_policy(sent.target.policy) if sent.target is not None else None
        )
        if waits is None and book is not None:
            waits = book.policy
        if waits is not None and self.account.now() - since + WHOLE_SECOND < waits.quarantine:
            raise BrokenPromiseError(f"{key_hash[:8]} deleted within its quarantine")

    def _written(self, path: str) -> None:
        self._writes += 1
        self.money.check(path)
        self.note_served()
        for target in self.targets:
            served = self.serving[target.name]
            if target.secret.path == path and served is not None:
                claim = (self.document(target.name) or {}).get("claim") or {}
                if self.handing or claim.get("kind") == ClaimKind.ROLLBACK:
                    self.put_freely.add(served)
        self._note_paused(path)
        if self.handing:
            return
        super()._written(path)
        self._note_dropped(path)
        if any(self.may_retire.values()) and path.startswith(FakeLedgers.prefix):
            self._note_retired(path.removeprefix(f"{FakeLedgers.prefix}targets/"))
        for target in self.targets:
            if target.secret.path == path and not self._excuse_recreated(target):
                self._check_not_foreign(target)
                self._check_not_published(target)

    def _note_dropped(self, path: str) -> None:
        """Note the claim of a disable or delete that an emergency has ended: it needs no fence."""
        versions = self.vault.paths.get(path) or []
        if self.sent is None or self.sent.holder not in self.emergencies or len(versions) < 2:
            return
        before, after = ((each.data or {}).get("claim") for each in versions[-2:])
        if before and not after and before["holder"] != self.sent.holder:
            self._take(before)

    def _take(self, claim: dict[str, Any]) -> None:
        """Its holder cannot know, and may go on for as long as the claim would have stood."""
        ends = self.account.now() + timedelta(seconds=claim["timeout"])
        self._taken.append((claim["holder"], claim["kind"], ends))

    def _fits(self, path: str, before: dict[str, Any], claim: dict[str, Any]) -> bool:
        now = self.account.now()
        if claim["holder"] in self.emergencies and before["kind"] != ClaimKind.ROLLBACK:
            self._take(before)
            return True
        return self._has_begun_anew(path) or any(
            (holder, kind) == (claim["holder"], claim["kind"]) and now < ends
            for holder, kind, ends in self._taken
        )

    def _has_begun_anew(self, path: str) -> bool:
        """Tell whether a late write may fit a ledger by accident: its numbers just began anew."""
        anew = self._begun_anew.get(path)
        if anew is None:
            return False
        late = self.sent is not None and self.sent.at <= anew
        return late or self.account.now() < anew + self.claim_timeout

    def _note_retired(self, name: str) -> None:
        """Note which keys are retired for what an operator asked for once."""
        entries = (self.document(name) or {}).get("retiring") or ()
        retired = {each["hash"] for each in entries if each["why"] == Reason.RETIRED}
        if self.may_retire[name] and retired - self.retired_by:
            self.may_retire[name] -= 1
            self.retired_by |= retired

    def _excuse_recreated(self, target: Target) -> bool:
        """Check-and-set stops no write where a person made the secret anew, from version 1 on."""
        path = target.secret.path
        made_anew = self.recreated_at.get(path)
        if (
            made_anew is None
            or self.sent is None
            or (self.sent.read_at or self.sent.at) >= made_anew
        ):
            return False
        self.by_hand.add((target.name, self.serving[target.name]))
        self.others[path] = (self.vault.current(path) or {}).get(OTHER)
        return True

    def _check_not_foreign(self, target: Target) -> None:
        """Check that no value was overwritten that no key of the account ever explained."""
        versions = self.vault.paths[target.secret.path]
        before = (versions[-2].data or {}).get(FIELD) if len(versions) > 1 else None
        after = (versions[-1].data or {}).get(FIELD)
        if before is None or before == after or target.name in self._overwritten:
            return
        if not key_in(before).startswith("sk-or-"):
            raise BrokenPromiseError(f"a foreign value of {target.name} was overwritten")
        if after is not None and around_key(before) != around_key(after):
            raise BrokenPromiseError(f"more than the key of {target.name} was changed")

    def _check_not_published(self, target: Target) -> None:
        """Check that a target none of whose keys may work is not served another one."""
        versions = self.vault.paths[target.secret.path]
        before = (versions[-2].data or {}).get(FIELD) if len(versions) > 1 else None
        after = (versions[-1].data or {}).get(FIELD)
        intent = self.sent.intent if self.sent is not None else None
        fenced = isinstance(intent, SecretFence)  # it writes what it read, maybe before a deletion
        if after is not None and after != before and not fenced:
            self._check_may_work(target.name, "published")

    def _note_paused(self, path: str) -> None:
        """Note since when a ledger says that no key may work, and until when."""
        name = path.removeprefix(f"{FakeLedgers.prefix}targets/")
        if name == path or name not in self.named:
            return
        now, paused = self.account.now(), (self.document(name) or {}).get("paused")
        off, was_off = (
            paused is not None and paused["why"] != Reason.OVER_LIMIT,
            name in self.paused_at,
        )
        if off is was_off:
            return
        if off:
            # If a person put that into the ledger, the holder of a claim cannot know it yet.
            self.paused_at[name] = now + self.claim_timeout if self.handing else now
        else:
            del self.paused_at[name]
            self.paused_until[name] = now
        self._check_as_configured(name, off=off)

    def _check_as_configured(self, name: str, *, off: bool) -> None:
        """Check that who switches a target off or on asked for its settings, and goes by them."""
        access, since, sent = self.named[name].access, self.access_since.get(name), self.sent
        begun_anew = self._has_begun_anew(f"{FakeLedgers.prefix}targets/{name}")
        if sent is None or self.handing or begun_anew:
            return
        asked_at = self.asked_settings.get((sent.holder, name), sent.at)
        if off is (access is AccessState.ACTIVE) and (since is None or since < asked_at):
            what = "paused" if off else "resumed"
            raise BrokenPromiseError(f"{name} is {what}, although it is {access}")

    def _appended(self, event: Event) -> None:
        self._count_rotations(event)
        if not isinstance(event, StepSettled) or event.result is not Result.NOT_FOUND:
            return
        writer = next(by for by, last in self.trail.last_by.items() if last is event)
        listed = self.listed_at.get(writer)
        for _, intent in self.trail.lines:
            if intent.op != event.op or intent.phase is not Phase.INTENT:
                continue
            if writer in self.blind and self._is_first(event.target or "", intent):
                continue  # with no key to compare, another account's listing looks like ours
            if isinstance(intent, KeyCreate):
                made = [k for k in self.account.keys.values() if k.name == intent.key_name]
                old = [k for k in made if listed and k.created_at and k.created_at < listed]
                if old:
                    raise BrokenPromiseError(f"{event.op} settled as not found, its key exists")
            served = self.serving.get(event.target or "")
            # A key that is gone, or lost its marker by hand, tells nobody whose value it is.
            known = served in self.account.keys and served not in self.renamed
            if isinstance(intent, SecretPublish) and intent.key_hash == served and known:
                put_at = self.put_at[served or ""]
                if self.account.now() - put_at > timedelta(seconds=30):
                    raise BrokenPromiseError(f"{event.op} settled as not found, yet it is served")

    def _is_first(self, name: str, intent: Event) -> bool:
        """Tell whether a target serves none, or the first key that it ever had, by that intent.

        What was made as a first key is one, though somebody may have pasted another meanwhile.
        """
        book = self.book(name)
        if book is None or book.served is None or intent.reason == Reason.FIRST_KEY:
            return True
        key = self.account.keys.get(book.served.hash)
        made_by_it = (
            key is not None and isinstance(intent, KeyCreate) and key.name == intent.key_name
        )
        return not book.retiring and (made_by_it or intent.key_hash == book.served.hash)

    def _count_rotations(self, event: Event) -> None:
        """A rotation that was asked for once is not made twice, whatever the clocks do.

        Where a person took the value away meanwhile, another key is needed in any case.
        """
        if not isinstance(event, SecretPublish) or event.reason not in _ON_REQUEST:
            return
        name = event.target or ""
        if event.phase is Phase.INTENT and self.serving.get(name) is not None:
            self._replaces.add(event.op)
        if event.result is Result.DONE and event.op in self._replaces:
            self._rotated_for_it.add((name, event.op))
        made = sum(target == name for target, _ in self._rotated_for_it)
        if made > self.asked[name]:
            raise BrokenPromiseError(
                f"{name} was rotated {made} times on request, and asked for {self.asked[name]} times"
            )

    # In the end.

    def unsettled(self, name: str, stopped: datetime, leftover: frozenset[str]) -> str | None:
        """Return why a target has not come to rest yet, or None.

        Args:
            name: the target.
            stopped: when faults stopped.
            leftover: the marked keys that were not served then.
        """
        served, book = self.serving[name], self.book(name)
        if self.named[name].access is not AccessState.ACTIVE:
            return self._not_off(name, leftover)
        if served is None or not self.account.accepts(served):
            return "it serves no working key"
        if book is None or book.served is None or book.served.hash != served:
            return "the ledger does not know the served key"
        if book.claim is not None or book.failure is not None:
            return f"it is not idle: {book.claim} {book.failure}"
        for entry in book.retiring:
            if entry.hash in leftover and not entry.enabled_by_hand:
                return f"{entry.hash[:8]} is still retiring ({entry.why})"
        for key in self.account.keys.values():
            marker = parse_marker(key.name)
            mine = marker is not None and marker.target == name
            if self._may_be_a_copys(name, key.hash):
                continue
            if (
                mine
                and not self._where_served(key.hash)
                and book.find_retiring_key(key.hash) is None
            ):
                return f"{key.hash[:8]} is left over"
        return None

    def _not_off(self, name: str, leftover: frozenset[str]) -> str | None:
        """Return why a suspended or ended target has not come to rest yet, or None."""
        served, book = self.serving[name], self.book(name)
        if works := self._working(name):
            return f"{works[0][:8]} works, although it is {self.named[name].access}"
        if book is None or book.paused is None:
            return "the ledger does not say that no key may work"
        if book.claim is not None or book.failure is not None:
            return f"it is not idle: {book.claim} {book.failure}"
        # A key that was never served, and has lost its name, is left to a person.
        others = {key for each, key in self.serving.items() if each != name}
        own = [
            each
            for each in self.keys_of(name)
            if each not in {*self.renamed, *others} and not self._may_be_a_copys(name, each)
        ]
        secret = self.named[name].secret
        fields = self.vault.current(secret.path)
        has_text = around_key((fields or {}).get(secret.field, "")) != '""'
        left = {served, *own} - {None, served if has_text else None}  # that text is not ours
        if self.named[name].access is AccessState.ENDED and left:
            return f"it has ended, and {', '.join(sorted(map(str, left)))} is left"
        if fields is None:
            return None  # somebody may bring the secret back, and resume the target
        retiring = leftover.intersection(own) - {served}
        return f"{min(retiring)[:8]} is still retiring" if retiring else None

    def _may_be_a_copys(self, name: str, key_hash: str) -> bool:
        """Tell whether a key is off and unknown to the ledger, because an older one was put back."""
        key = self.account.keys.get(key_hash)
        return key is not None and key.disabled and name in self._touched_at

    def keys_of(self, name: str) -> list[str]:
        """Return the keys that are a target's by their name, the ledger or the secret."""
        book = self.book(name)
        markers = {key.hash: parse_marker(key.name) for key in self.account.keys.values()}
        return [
            each
            for each, marker in markers.items()
            if (marker is not None and marker.target == name)
            or (book is not None and book.tracks_key(each))
            or each == self.serving[name]
        ]

    def _working(self, name: str) -> list[str]:
        """Return the keys of a target that work, but for those that an active one serves or lets drain."""
        active = self._active()
        serving = {self.serving[each.name] for each in active}
        for book in filter(None, (self.book(each.name) for each in active)):
            serving |= {each.hash for each in book.retiring if not each.compromised}
        return [
            each
            for each in self.keys_of(name)
            if self.account.accepts(each) and each not in serving
        ]

    def _active(self) -> list[Target]:
        return [each for each in self.named.values() if each.access is AccessState.ACTIVE]

    def check_off(self, name: str) -> None:
        """Check that no key of a suspended or ended target works.

        A key that a person made in the console and put there is only found by the next resync. If
        he damaged the ledger, rotator says so and leaves all as it is until that is mended. So it does
        with a key that an older ledger, which he put back, does not know.

        Raises:
            BrokenPromiseError: one does.
        """
        book = self.book(name)
        if self.document(name) is not None and book is None:
            return
        excused = {*self.strangers, *(book.unexplained if book is not None else ())}
        if works := [each for each in self._working(name) if each not in excused]:
            access = self.named[name].access
            raise BrokenPromiseError(f"{works[0][:8]} still works, although {name} is {access}")

    def open_intents(self) -> list[UnsettledIntent]:
        """Return the intents without an outcome that a resync should have closed long ago."""
        now = self.account.now()
        return [each for each in self.trail.unsettled() if now - each.at > timedelta(hours=4)]

    def check_no_plaintext(self) -> None:
        """Check that no plaintext stands in a ledger or in the trail."""
        written = [path for path in self.vault.paths if path.startswith(FakeLedgers.prefix)]
        documents = [str(each.data) for path in written for each in self.vault.paths[path]]
        if any("sk-or-" in text for text in (*documents, *(str(e) for _, e in self.trail.lines))):
            raise BrokenPromiseError("a plaintext stands in a ledger or in the trail")
