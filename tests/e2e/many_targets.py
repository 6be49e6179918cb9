"""Load test: twenty targets rotate every twenty seconds while consumers keep using their keys.

`run_under_load` runs it and returns three kinds of evidence: the consumers' report, the orphaned
keys that a watcher found, and the number of requests that each rotation took.
"""

from __future__ import annotations

import threading
import time
from collections import Counter, defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import datetime
from itertools import pairwise

from rotator.core.keys.marker import parse_marker
from rotator.sandbox.consumers import ConsumerFleet, Report
from tests.support.network.proxy import Exchange, Proxy, digest
from tests.support.processes.harness import Installation, eventually
from tests.support.processes.orphans import OrphanWatcher

POLICY = {
    "every": '"20s"',
    "grace": '"5s"',
    "drain": '{ quiet_for = "2s", deadline = "60s", then = "keep" }',
    "quarantine": '"5s"',
}
IDLE_AFTER = 8.0
"""Seconds for which an old key must be unused before it can count as idle.

This is the grace period plus `quiet_for`, plus one second for the resolution of Vault's clock.
"""
LOOKUP_VALID_FOR = 2.5
"""Seconds for which a lookup justifies a disable or delete: half the grace period or quarantine."""
CACHE_FOR = 1.0
"""Seconds for which consumers cache a key, which is well within the grace period."""

WAIT = 240.0
"""Extra seconds that a busy machine may need."""

PROVIDER_CALLS = {"create": 4, "remove": 6}
VAULT_CALLS = {"create": 7, "remove": 12}
"""The request budget for each half of a rotation.

The halves are counted separately, because the next key is created before the old key is deleted if
the old key stays in use for long.
"""


@dataclass(frozen=True, slots=True)
class RotationCost:
    """The requests for one target from one deletion of an old key to the next.

    Attributes:
        target: the target's name.
        keys_created: how many keys were created in that time.
        provider, vault: the requests to each service, as `METHOD route`.
        busy: how many lookups found the old key in use.
        stale: how many lookups or reads were repeated because they had become stale.
        missed_readings: how many reconciles came too late for an old key's baseline reading.
        log: one line for each request, with its time.
    """

    target: str
    keys_created: int
    provider: tuple[str, ...]
    vault: tuple[str, ...]
    busy: int
    stale: int
    missed_readings: int
    log: tuple[str, ...]

    @property
    def over_budget(self) -> bool:
        """Whether the rotation took more requests than its budget allows."""
        provider = _budget(PROVIDER_CALLS, self.keys_created) + self.busy + self.stale
        vault = _budget(VAULT_CALLS, self.keys_created) + 3 * self.busy + self.stale
        vault += 2 * self.missed_readings
        return len(self.provider) > provider or len(self.vault) > vault

    def describe(self) -> str:
        """Return the list of requests, for the message of a failed assertion."""
        return "\n".join([self.target, *self.log])


def _budget(budget: dict[str, int], keys_created: int) -> int:
    return keys_created * budget["create"] + budget["remove"]


@dataclass(slots=True)
class LoadTestResult:
    """The result of a load test.

    Attributes:
        consumers: the consumers' report.
        orphans: rotator's enabled keys that were in no ledger and no secret.
        samples: how often the watcher checked for orphans.
        rotations: every rotation that was observed until its old key was deleted.
        unattributed: requests that belong neither to a target nor to startup, login or resync.
        minted: how many keys were created.
    """

    consumers: Report
    orphans: list[str]
    samples: int
    rotations: list[RotationCost]
    unattributed: list[str]
    minted: int


def run_under_load(
    installation: Installation, openrouter: Proxy, vault: Proxy, seconds: float, min_rotations: int
) -> LoadTestResult:
    """Run the daemon while consumers use its keys, then stop it and return the result.

    Args:
        installation: an installation that reaches its services through the two proxies.
        openrouter, vault: the proxies.
        seconds: the minimum duration.
        min_rotations: how many old keys of each target must be deleted before the run ends.
    """
    daemon = installation.start("run")
    eventually(
        lambda: all(map(installation.is_idle, installation.targets)),
        "a first key for every target",
        WAIT,
    )
    fleet = ConsumerFleet(
        [installation.consumer_of(target) for target in installation.targets],
        openrouter_url=installation.sandbox.url,
        vault_url=installation.real_vault.address,
        vault_token=installation.real_vault.root_token,
        cache_for=CACHE_FOR,
    )
    watcher = OrphanWatcher(installation)
    thread = threading.Thread(target=watcher.run, name="watcher")
    with fleet:
        thread.start()
        earliest_end = time.monotonic() + seconds
        eventually(
            lambda: (
                not daemon.alive()
                or (
                    time.monotonic() > earliest_end
                    and _min_deleted_keys(installation) >= min_rotations
                )
            ),
            f"{min_rotations} complete rotations of each target",
            2 * seconds + WAIT,
            pause=0.5,
        )
        result = daemon.stop(WAIT)
        watcher.stop.set()
        thread.join()
    assert result.code == 0, result.err
    if watcher.error is not None:
        raise watcher.error
    rotations, unattributed = rotation_costs(
        installation, openrouter.exchanges(), vault.exchanges()
    )
    return LoadTestResult(
        consumers=fleet.report(),
        orphans=watcher.orphans,
        samples=watcher.samples,
        rotations=rotations,
        unattributed=unattributed,
        minted=len(installation.minted()),
    )


def _min_deleted_keys(installation: Installation) -> int:
    """Return the lowest number of deleted keys of any target."""
    deleted = Counter(
        key.marker.target for key in installation.minted() if key.deleted and key.marker is not None
    )
    return min(deleted[target] for target in installation.targets)


# --- requests per rotation -----------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class _Call:
    at: float
    service: str
    name: str
    exchange: Exchange


def rotation_costs(
    installation: Installation, openrouter: Iterable[Exchange], vault: Iterable[Exchange]
) -> tuple[list[RotationCost], list[str]]:
    """Assign all requests to rotations. Also return the requests that belong to no target.

    A rotation ends with the ledger write that records the deletion of the old key. Everything after
    that belongs to the next rotation, so that no request goes uncounted. A target's requests up to
    its first key count as startup.
    """
    calls: dict[str, list[_Call]] = defaultdict(list)
    unattributed: list[str] = []
    owner = {key.hash: key.marker.target for key in installation.minted() if key.marker is not None}
    for service, exchanges in (("openrouter", openrouter), ("vault", vault)):
        for exchange in exchanges:
            request = exchange.request
            request_target = _target_of(installation, service, exchange, owner)
            name = f"{request.method} {request.route}"
            if request_target is None:
                if not _is_background_request(installation, service, request.method, request.route):
                    unattributed.append(name)
                continue
            calls[request_target].append(_Call(exchange.at, service, name, exchange))
    rotations = []
    for target, target_calls in calls.items():
        target_calls.sort(key=lambda call: call.at)
        rotations += _split_into_rotations(target, target_calls)
    return rotations, unattributed


def _is_background_request(
    installation: Installation, service: str, method: str, route: str
) -> bool:
    """Return whether a request belongs to startup, login or resync, and so to no rotation."""
    if service == "vault":
        state = "/state/" in route and "/state/targets/" not in route
        return state or not route.startswith("/v1/secret/")
    return (method, route) in {
        ("GET", "/api/v1/key"),  # with the management key; otherwise it belongs to a target
        ("GET", "/api/v1/keys"),
        ("GET", "/api/v1/guardrails/assignments/keys"),
        *(
            ("GET", f"/api/v1/guardrails/policies/{kind}")
            for kind in ("budget", "model-availability", "moderation", "capacity")
        ),
        ("GET", "/api/v1/byok"),
        ("GET", "/api/v1/observability/destinations"),
        ("GET", "/api/v1/workspaces"),
        ("GET", "/api/v1/credits"),
        ("GET", "/api/v1/activity"),  # of the whole account, which starts the credits' forecast
    }


def _target_of(
    installation: Installation, service: str, exchange: Exchange, owner: dict[str, str]
) -> str | None:
    """Return the target that a request concerns, or None."""
    request = exchange.request
    last = request.route.rpartition("/")[2]
    if service == "vault":
        return last if last in installation.targets else None
    if request.method == "POST" and request.route == "/api/v1/keys":
        marker = parse_marker(request.json["name"])
        return marker.target if marker is not None else None
    if request.route == "/api/v1/key" and request.bearer is not None:
        return owner.get(digest(request.bearer))
    if request.route == "/api/v1/activity":
        return owner.get(request.path.partition("api_key_hash=")[2])
    return owner.get(last)


def _split_into_rotations(target: str, calls: list[_Call]) -> list[RotationCost]:
    """Split one target's requests into rotations, and drop the last one if it is incomplete."""
    ends = [
        index
        for index, call in enumerate(calls)
        if call.service == "vault"
        and call.name.startswith("POST")
        and any(earlier.name.startswith("DELETE ") for earlier in calls[max(0, index - 2) : index])
    ]
    first = next(index for index, call in enumerate(calls) if call.name == "POST /api/v1/keys")
    begin = next(
        index + 1
        for index, call in enumerate(calls)
        if index > first and call.name.startswith("POST /v1/secret/data") and _promotes(call)
    )
    rotations = []
    for end in ends:
        rotations.append(_count_requests(target, calls[begin : end + 1]))
        begin = end + 1
    return rotations


def _promotes(call: _Call) -> bool:
    """Return whether a request writes a ledger that has a served key and no claim."""
    body = call.exchange.request.json["data"]
    return bool(body.get("served")) and body.get("claim") is None


def _count_requests(target: str, calls: list[_Call]) -> RotationCost:
    """Count the requests of one rotation."""
    creates = [call for call in calls if call.name == "POST /api/v1/keys"]
    deletes = [call for call in calls if call.name.startswith("DELETE ")]
    old_hash = deletes[-1].name.rpartition("/")[2]
    provider = [call for call in calls if call.service == "openrouter"]
    # The lookup before a creation is part of the creation's budget.
    lookups = [
        call
        for call, following in pairwise(provider)
        if call.name == f"GET /api/v1/keys/{old_hash}" and following not in creates
    ]
    writes = [call for call in calls if call.name.startswith(("PATCH ", "DELETE "))]
    return RotationCost(
        target=target,
        keys_created=len(creates),
        provider=tuple(call.name for call in provider),
        vault=tuple(call.name for call in calls if call.service == "vault"),
        busy=sum(map(_found_busy, lookups)),
        stale=sum(_grew_stale(call, calls) for call in writes),
        # One for each new key, and one for the key that was created just before the last deletion.
        missed_readings=min(_count_empty_reconciles(calls), len(creates) + 1),
        log=tuple(_format_call(call, calls[0].at) for call in calls),
    )


def _format_call(call: _Call, started_at: float) -> str:
    """Format a request as a line of a rotation's log."""
    response = call.exchange.response
    status = response.status if response is not None else "no response"
    return f"{call.at - started_at:7.3f}  {call.name} -> {status}"


def _found_busy(lookup: _Call) -> bool:
    """Return whether the response to a lookup shows that the key was in use."""
    response = lookup.exchange.response
    data = response.json["data"] if response is not None else {}
    last_used_at = data.get("last_used_at")
    if data.get("disabled") or last_used_at is None:
        return False
    return lookup.at - datetime.fromisoformat(last_used_at).timestamp() < IDLE_AFTER


def _grew_stale(write: _Call, calls: list[_Call]) -> bool:
    """Return whether the lookup before a write was repeated, possibly because it was stale."""
    route = write.exchange.request.route
    lookups = [
        call.at
        for call in calls
        if call.name == f"GET {route}" and write.at - 30 < call.at < write.at
    ]
    return (
        len(lookups) > 1
        and write.at - lookups[-2] > LOOKUP_VALID_FOR
        and lookups[-1] - lookups[-2] < 2 * LOOKUP_VALID_FOR
    )


def _count_empty_reconciles(calls: list[_Call]) -> int:
    """Return how many reconciles only read the ledger and the secret's metadata.

    The daemon wakes to read an old key's spending within `quiet_for` of the publication. With the
    two seconds of `POLICY`, the margin for Vault's clock can make it too late for that reading.
    """
    starts = [index for index, call in enumerate(calls) if _is_ledger_read(call)]
    return sum(later - earlier == 2 for earlier, later in pairwise(starts))


def _is_ledger_read(call: _Call) -> bool:
    return call.name.startswith("GET /v1/secret/data/") and "/state/targets/" in call.name
