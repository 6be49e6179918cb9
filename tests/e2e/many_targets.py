"""Load test: twenty targets rotate every twenty seconds while consumers keep using their keys.

`run_under_load` runs it and returns three kinds of evidence: the consumers' report, the orphaned
keys that a watcher found, and the requests that have no purpose. A slow machine makes rotator repeat
stale lookups, so `tests/integration/services/test_request_budget.py` counts requests in virtual time.
"""

import re
import threading
import time
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass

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
CACHE_FOR = 1.0
"""Seconds for which consumers cache a key, which is well within the grace period."""

WAIT = 240.0
"""Extra seconds that a busy machine may need."""


@dataclass(slots=True)
class LoadTestResult:
    """The result of a load test.

    Attributes:
        consumers: the consumers' report.
        orphans: rotator's enabled keys that were in no ledger and no secret.
        samples: how often the watcher checked for orphans.
        unattributed: requests that belong neither to a target nor to startup, login or resync.
        minted: how many keys were created.
    """

    consumers: Report
    orphans: list[str]
    samples: int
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
                    and _min_calls(installation, fleet.report()) > seconds
                    and watcher.samples > seconds / 5
                )
            ),
            f"{min_rotations} complete rotations of each target, under load and watched",
            2 * seconds + WAIT,
            pause=0.5,
        )
        result = daemon.stop(WAIT)
        watcher.stop.set()
        thread.join()
    assert result.code == 0, result.err
    assert _min_deleted_keys(installation) >= min_rotations, "the daemon exited early"
    if watcher.error is not None:
        raise watcher.error
    return LoadTestResult(
        consumers=fleet.report(),
        orphans=watcher.orphans,
        samples=watcher.samples,
        unattributed=_find_unattributed(installation, openrouter.exchanges(), vault.exchanges()),
        minted=len(installation.minted()),
    )


def _min_deleted_keys(installation: Installation) -> int:
    """Return the lowest number of deleted keys of any target."""
    deleted = Counter(
        key.marker.target for key in installation.minted() if key.deleted and key.marker is not None
    )
    return min(deleted[target] for target in installation.targets)


def _min_calls(installation: Installation, report: Report) -> int:
    """Return the lowest number of calls of any target's consumer."""
    return min(report.counts_for(target)[0] for target in installation.targets)


def _find_unattributed(
    installation: Installation, openrouter: Iterable[Exchange], vault: Iterable[Exchange]
) -> list[str]:
    """Return the requests that belong neither to a target nor to the background work."""
    owner = {key.hash: key.marker.target for key in installation.minted() if key.marker is not None}
    unattributed = []
    for service, exchanges in (("openrouter", openrouter), ("vault", vault)):
        for exchange in exchanges:
            request = exchange.request
            has_target = _target_of(installation, service, exchange, owner) is not None
            is_background = _is_background_request(service, request.method, request.route)
            if not (has_target or is_background):
                unattributed.append(f"{request.method} {request.route}")
    return unattributed


def _is_background_request(service: str, method: str, route: str) -> bool:
    """Return whether a request belongs to startup, login or resync, and so to no rotation."""
    if service == "vault":
        state = "/state/" in route and "/state/targets/" not in route
        return state or not route.startswith("/v1/secret/")
    if method == "GET" and re.fullmatch("/api/v1/workspaces/[^/]+/budgets", route):
        return True
    return (method, route) in {
        ("GET", "/api/v1/key"),  # with the management key; otherwise it belongs to a target
        ("GET", "/api/v1/keys"),
        ("GET", "/api/v1/guardrails/assignments/keys"),
        *(
            ("GET", f"/api/v1/guardrails/policies/{kind}")
            for kind in ("account", "budget", "model-availability", "moderation", "capacity")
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
