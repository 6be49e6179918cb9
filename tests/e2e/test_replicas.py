"""Several daemons of one installation share a real Vault.

`make test-full` kills twenty of them instead of three.
"""

import json
import re
import signal
import threading
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest

from rotator.sandbox.consumers import ConsumerFleet
from tests.support.network.proxy import Forward, Proxy, Request, Response, digest
from tests.support.processes.harness import (
    Installation,
    RotatorProcess,
    SandboxProcess,
    eventually,
    verify_audit_files,
)
from tests.support.processes.orphans import OrphanWatcher
from tests.support.processes.pause import pause
from tests.support.tiers import FULL

pytestmark = pytest.mark.slow

KILL_COUNT = 20 if FULL else 3
TIMEOUT = "1500ms"

TARGETS = ("billing", "search", "support")
POLICY = {
    "every": '"6s"',
    "grace": '"2s"',
    "drain": '{ quiet_for = "1s", deadline = "60s", then = "keep", evidence = "usage" }',
    "quarantine": '"1s"',
}
DAEMON = {"claim_timeout": '"6s"', "resync": '"5s"'}


def consumers_of(installation: Installation) -> ConsumerFleet:
    return ConsumerFleet(
        [installation.consumer_of(target) for target in installation.targets],
        openrouter_url=installation.sandbox.url,
        vault_url=installation.real_vault.address,
        vault_token=installation.real_vault.root_token,
        cache_for=0.5,
    )


def assert_clean_end(
    installation: Installation, processes: list[RotatorProcess], *, killed: bool = False
) -> None:
    """Stop further rotations, wait until all targets are idle, and verify the audit trail.

    If processes were `killed`, a rotation that one of them started is recorded as a failure until
    its retry, which may come after this check.
    """
    for process in processes:
        assert process.stop().code == 0, installation.logs()
    installation.configure(every='"1h"')
    last = installation.start("run")
    eventually(
        lambda: all(map(installation.is_idle, installation.targets)), "the end of the old keys"
    )
    assert last.stop().code == 0, installation.logs()
    left = [
        leftover for target in installation.targets for leftover in installation.leftovers(target)
    ]
    if killed:
        waits = re.compile(r"ledger: failure = .*'reason': 'claim_expired'")
        left = [leftover for leftover in left if not waits.match(leftover)]
    assert left == [], installation.logs()
    verdict = verify_audit_files([installation.audit])
    assert verdict.code == 0, verdict.out


def wait_for_rotation(installation: Installation) -> None:
    """Wait until every target serves a new key."""
    before = {target: installation.served(target).hash for target in installation.targets}
    eventually(
        lambda: all(
            installation.served(target).hash != before[target] for target in installation.targets
        ),
        "a rotation of each",
    )


def read_events(installation: Installation) -> list[dict[str, Any]]:
    """Return the audit events, without a last line that a process is still writing."""
    return [json.loads(line) for line in installation.audit.read_text().split("\n")[:-1]]


def list_writes(installation: Installation, operation: str, start: int) -> list[tuple[str, str]]:
    """Return the event and result of an operation's writes to Vault, from audit event `start` on."""
    events = [
        event
        for event in read_events(installation)[start:]
        if event["event"] in ("ledger.change", "secret.publish")
        and event["op"].startswith(f"{operation}/")
    ]
    started = {event["op"] for event in events if event["phase"] == "intent"}
    return [
        (event["event"], event["result"])
        for event in events
        if event["phase"] == "outcome" and event["op"] in started
    ]


@pytest.mark.full
def test_three_daemons_share_the_work_and_continue_when_one_is_killed(
    make_installation: Callable[..., Installation],
) -> None:
    installation = make_installation(policy=POLICY, daemon=DAEMON, targets=TARGETS, timeout=TIMEOUT)
    running = [installation.start("run") for _ in range(3)]
    eventually(lambda: all(installation.served(target).hash for target in TARGETS), "first keys")
    watcher = OrphanWatcher(installation)
    with consumers_of(installation) as fleet:
        for _ in range(KILL_COUNT):
            wait_for_rotation(installation)
            running.pop(0).kill()
            running.append(installation.start("run"))
            watcher.sample()
        assert_clean_end(installation, running, killed=True)
        watcher.sample()
    assert watcher.orphans == []
    assert fleet.report().failures == ()


def test_a_daemon_that_was_paused_until_its_claims_expired_does_no_harm_when_resumed(
    make_installation: Callable[..., Installation], sandbox: SandboxProcess
) -> None:
    """The daemon is paused at the last call before it would publish its new key."""
    with Proxy(sandbox.url) as proxy:
        installation = make_installation(
            openrouter=proxy.url,
            policy=POLICY | {"every": '"1h"'},
            daemon={"claim_timeout": '"12s"'},
            timeout="3s",
        )
        paused = installation.start("run")
        eventually(lambda: installation.is_idle("billing"), "a first key")
        known_keys = {installation.served("billing").hash, digest(sandbox.management_key)}
        pausing = threading.Lock()
        is_paused = threading.Event()

        def pause_at_verification(request: Request, forward: Forward) -> Response:
            response = forward()
            if digest(request.bearer or "") not in known_keys:
                with pausing:  # On a busy machine, a retry must not overtake the pause.
                    if not is_paused.is_set():
                        pause(paused.process, installation.audit)
                        is_paused.set()
            return response

        proxy.meddle = pause_at_verification
        watcher = OrphanWatcher(installation)
        with consumers_of(installation) as fleet:
            paused.process.send_signal(signal.SIGUSR1)
            eventually(is_paused.is_set, "the pause")
            claim = (installation.ledger("billing") or {})["claim"]
            assert claim is not None
            other = installation.start("run")
            rotation = installation.run("rotate", "billing", "--timeout", "3m")
            assert rotation.code == 0, rotation
            served = installation.served("billing")
            assert served.hash not in known_keys

            event_count = len(read_events(installation))
            late_writes = partial(list_writes, installation, claim["op"], event_count)
            paused.process.send_signal(signal.SIGCONT)
            eventually(late_writes, "the resumed daemon's first write")
            watcher.sample()
            assert_clean_end(installation, [paused, other])
            watcher.sample()
    assert set(late_writes()) == {("ledger.change", "refused")}
    assert installation.served("billing") == served
    assert watcher.orphans == []
    assert fleet.report().failures == ()
