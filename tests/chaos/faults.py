"""The actors of a chaos run: fault injection, an operator, and a killer of daemons."""

import contextlib
import random
import signal
import threading
import time
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any, ClassVar

from rotator.cli import exit_codes
from tests.chaos.embedded import connect
from tests.chaos.harness import CLAIM_SECONDS, Testbed
from tests.chaos.tcp_proxy import LinkState
from tests.support.network.proxy import Forward, Request, Response
from tests.support.processes.harness import Installation, RotatorProcess, eventually

COMMAND_TIMEOUT = 600.0
"""Seconds that a command may take while faults are injected."""

STARTUP_SECONDS = 1.2
"""The longest lifetime, in seconds, that includes the daemon's startup.

A longer lifetime counts from the end of startup, so that a busy machine makes progress, too.
"""

KEY_ROUTES = "/api/v1/key*"
"""The routes that the daemon uses. Consumers only request completions."""


class Actor:
    """Acts in its own thread until the stop event is set. A seed determines what it does.

    Attributes:
        count: how often each kind of event happened.
        problems: the invariant violations that the actor saw.
        error: the exception that stopped the actor early, if any.
    """

    seed_label: ClassVar[str]
    """Gives each actor its own random sequence. Changing it changes what a known seed does."""

    def __init__(self, testbed: Testbed, seed: int, stop: threading.Event) -> None:
        self.count: Counter[str] = Counter()
        self.problems: list[str] = []
        self.error: BaseException | None = None
        self.thread = threading.Thread(target=self._run, name=type(self).__name__)
        self._testbed = testbed
        self._random = random.Random(f"{self.seed_label} {seed}")
        self._stop_event = stop

    def _run(self) -> None:
        try:
            self.act()
        except BaseException as error:  # noqa: BLE001 - re-raised by `finish`
            self.error = error

    def act(self) -> None:
        raise NotImplementedError

    def finish(self) -> None:
        """Wait for the thread, clean up, and re-raise the actor's exception if there was one."""
        self.thread.join()
        if self.error is not None:
            raise self.error


class FaultInjector(Actor):
    """Injects one fault after another, in a random order. Each method clears its own fault.

    Args:
        testbed: the servers and proxies.
        seed: determines all random choices.
        stop: stops the actor.
        raft: whether Vault is a cluster with a leader to kill.
    """

    seed_label = "troubles"

    def __init__(self, testbed: Testbed, seed: int, stop: threading.Event, *, raft: bool) -> None:
        super().__init__(testbed, seed, stop)
        vault = self._kill_leader if raft else self._restart_vault
        self._kinds: list[Callable[[], None]] = [
            vault,
            self._cut_link,
            self._reset_link,
            vault,
            self._stall_link,
            self._drop_vault_responses,
            self._drop_openrouter_responses,
            vault,
            self._stall_openrouter,
            self._fail_openrouter,
            self._rate_limit_openrouter,
        ]
        if testbed.store is not None:
            self._kinds = [
                self._lock_database,
                self._drop_openrouter_responses,
                self._stall_openrouter,
                self._fail_openrouter,
                self._rate_limit_openrouter,
            ]

    def act(self) -> None:
        while not self._stop_event.is_set():
            faults = list(self._kinds)
            self._random.shuffle(faults)
            for inject in faults:
                if self._stop_event.wait(self._random.uniform(0.5, 4.0)):
                    break
                inject()

    def _wait_between(self, min_seconds: float, max_seconds: float) -> None:
        """Wait for a random number of seconds, or until the run stops."""
        self._stop_event.wait(self._random.uniform(min_seconds, max_seconds))

    # --- Vault -------------------------------------------------------------------------------------

    def _restart_vault(self) -> None:
        kill = self._random.random() < 0.7
        self.count["Vault killed" if kill else "Vault stopped"] += 1
        downtime = self._random.uniform(0, 2.5)
        self._testbed.cluster.restart(self._testbed.cluster.nodes[0], kill=kill, downtime=downtime)

    def _kill_leader(self) -> None:
        cluster = self._testbed.cluster
        leader = cluster.leader()
        if leader is None:
            return
        self.count["leaders killed"] += 1
        cluster.restart(leader, kill=True, downtime=self._random.uniform(0, 4))
        leader.wait_until(lambda: cluster.voters() == len(cluster.nodes), "full number of voters")

    def _set_link_for(self, state: LinkState, min_seconds: float, max_seconds: float) -> None:
        self.count[f"Vault's link {state}"] += 1
        self._testbed.vault_link.set(state)
        self._wait_between(min_seconds, max_seconds)
        self._testbed.vault_link.set(LinkState.OPEN)

    def _cut_link(self) -> None:
        self._set_link_for(LinkState.CUT, 0, 3)

    def _reset_link(self) -> None:
        self._set_link_for(LinkState.RESET, 0, 3)

    def _stall_link(self) -> None:
        self._set_link_for(LinkState.STALLED, 0.5, CLAIM_SECONDS * 1.5)

    def _drop_vault_responses(self) -> None:
        self._drop_responses("vault")

    # --- the embedded store ------------------------------------------------------------------------

    def _lock_database(self) -> None:
        """Hold the write lock as a stuck process would, unless a paused daemon already does."""
        with contextlib.suppress(OSError), connect(self._testbed.store, "rw") as connection:
            connection.execute("BEGIN IMMEDIATE")
            self.count["database locked"] += 1
            self._wait_between(0.5, CLAIM_SECONDS * 1.5)

    # --- OpenRouter --------------------------------------------------------------------------------

    def _drop_openrouter_responses(self) -> None:
        self._drop_responses("openrouter")

    def _drop_responses(self, service: str) -> None:
        """For a while, drop a third of all writes, and the responses to another third."""
        rng, lock, count = random.Random(self._random.random()), threading.Lock(), self.count

        def drop_some(request: Request, forward: Forward) -> Response | None:
            with lock:
                draw = rng.random()
            if request.method == "GET" or draw > 2 / 3:
                return forward()
            if draw < 1 / 3:
                forward()
            count[f"responses of {service} dropped"] += draw < 1 / 3
            count[f"requests to {service} dropped"] += draw >= 1 / 3
            return None

        recorder = self._testbed.recorders[service]
        previous = recorder.meddle
        recorder.meddle = drop_some
        self._wait_between(1, 4)
        recorder.meddle = previous

    def _inject_sandbox_fault(self, name: str, **fault: Any) -> None:
        self.count[name] += 1
        sandbox = self._testbed.sandbox
        seed = self._random.randrange(1 << 30)
        sandbox.add_fault(api="openrouter", path=KEY_ROUTES, count=None, seed=seed, **fault)
        self._wait_between(1, 4)
        sandbox.clear_faults()

    def _stall_openrouter(self) -> None:
        """Delay requests, possibly beyond the client's timeout. Some still take effect."""
        seconds = self._random.uniform(0.5, CLAIM_SECONDS * 1.5)
        effect = self._random.random() < 0.5
        chance = self._random.choice((0.5, 1.0))
        self._inject_sandbox_fault(
            "OpenRouter stalled", kind="latency", seconds=seconds, effect=effect, probability=chance
        )

    def _fail_openrouter(self) -> None:
        kind = self._random.choice(("error", "html", "cut", "truncate"))
        status = self._random.choice((500, 502, 503))
        effect = self._random.random() < 0.5
        self._inject_sandbox_fault(
            "OpenRouter errors", kind=kind, status=status, effect=effect, probability=0.5
        )

    def _rate_limit_openrouter(self) -> None:
        after = self._random.choice((1, 2, None))
        self._inject_sandbox_fault(
            "OpenRouter rate limits", kind="rate_limit", retry_after=after, probability=0.5
        )

    def finish(self) -> None:
        """Wait until the current fault is over, and make sure that no fault remains."""
        self.thread.join()
        if self._testbed.store is None:
            self._testbed.vault_link.set(LinkState.OPEN)
        self._testbed.sandbox.clear_faults()
        super().finish()


class Operator(Actor):
    """Runs commands while faults are injected, and kills some of them.

    No command removes a key that is still in use, so consumers must not notice any of them.
    """

    seed_label = "operator"

    def __init__(self, testbed: Testbed, seed: int, stop: threading.Event) -> None:
        super().__init__(testbed, seed, stop)
        self._reported_keys: set[str] = set()
        self._held: set[str] = set()

    def act(self) -> None:
        while not self._stop_event.wait(self._random.uniform(0.5, 4.0)):
            self._run_command()

    def _run_command(self) -> None:
        if self._held and self._random.random() < 0.5:  # a key may expire during a long hold
            command, target = "release", self._random.choice(sorted(self._held))
        else:
            command = self._random.choice(("rotate", "rotate", "rollback", "hold"))
            target = self._random.choice(self._testbed.targets)
        if command == "rollback" and self._testbed.old_key_expires(target):
            command = "rotate"
        if command == "hold":
            self._held.add(target)
        options = {"hold": ["--why", "chaos"], "release": []}.get(command, ["--json"])
        process = self._random_host().start(command, target, *options)
        self.count["commands"] += 1
        if self._random.random() < 0.3:
            self._stop_event.wait(self._random.uniform(0.5, 4.0))
            self.count["commands killed"] += process.alive()
            process.kill()
            return
        result = process.wait(COMMAND_TIMEOUT)
        if result.code == exit_codes.USAGE:
            raise RuntimeError(f"rotator {command}: {result.err}")
        if result.code != exit_codes.DONE:
            return
        self.count["commands that succeeded"] += 1
        if command == "release":
            self._held.discard(target)
        elif command != "hold":
            for report in result.json.get("targets", [result.json]):
                self._reported_keys |= {report["new"]} - {None}

    def _random_host(self) -> Installation:
        return self._testbed.hosts[self._random.choice(("shared", "a", "b"))]

    def finish(self) -> None:
        """Release all holds, and check that every key that a command reported exists."""
        super().finish()
        for target in sorted(self._held):
            eventually(partial(self._release, target), f"the release of {target}", COMMAND_TIMEOUT)
        created = {key.hash for key in self._testbed.sandbox.all_keys()}
        self.problems += [
            f"a command reported the key {key_hash}, which was never created"
            for key_hash in self._reported_keys - created
        ]

    def _release(self, target: str) -> bool:
        return self._random_host().run("release", target).code == 0


class Killer(Actor):
    """Repeatedly starts daemons and kills them with SIGKILL.

    Occasionally it pauses a daemon with SIGSTOP for longer than the claim timeout, starts and kills
    others meanwhile, and then resumes the paused daemon.
    """

    seed_label = "killer"

    def act(self) -> None:
        while not self._stop_event.is_set():
            if self._random.random() < 0.06:
                self._pause_one()
            else:
                self._run_and_kill("a", self._lifetime())

    def _lifetime(self) -> float:
        """Return a random lifetime in seconds: usually short, sometimes enough for much work."""
        min_seconds, max_seconds = self._random.choices(
            ((0.2, STARTUP_SECONDS), (STARTUP_SECONDS, 3.0), (3.0, 8.0)), weights=(35, 45, 20)
        )[0]
        return self._random.uniform(min_seconds, max_seconds)

    def _start(self, slot: str) -> RotatorProcess:
        host = self._random.choice(("shared", slot))
        return self._testbed.hosts[host].start("run")

    def _kill(self, daemon: RotatorProcess) -> None:
        if not daemon.alive():
            code = daemon.process.returncode
            self.problems.append(f"a daemon exited by itself: {code}: {daemon.err[-1000:]}")
        self.count["kills"] += 1
        daemon.kill()

    def _run_and_kill(self, slot: str, lifetime: float) -> None:
        daemon = self._start(slot)
        if lifetime > STARTUP_SECONDS:
            up = lambda: "started" in daemon.err or not daemon.alive()  # noqa: E731
            eventually(up, "the daemon's start", COMMAND_TIMEOUT)
        self._stop_event.wait(lifetime)
        self._kill(daemon)

    def _pause_one(self) -> None:
        paused = self._start("a")
        self._stop_event.wait(self._random.uniform(0.6, 2.0))
        paused.process.send_signal(signal.SIGSTOP)
        self.count["pauses"] += 1
        resume_at = time.monotonic() + CLAIM_SECONDS * self._random.uniform(1.1, 1.8)
        while not self._stop_event.is_set() and (remaining := resume_at - time.monotonic()) > 0:
            self._run_and_kill("b", min(remaining, self._random.uniform(1.0, 4.0)))
        other = self._start("b")
        self._stop_event.wait(self._random.uniform(0.5, 1.0))
        paused.process.send_signal(signal.SIGCONT)
        self._stop_event.wait(self._random.uniform(0.5, 2.0))
        self._kill(paused)
        self._stop_event.wait(self._random.uniform(0.0, 2.0))
        self._kill(other)


class SecondKiller(Killer):
    """Runs and kills another daemon all the time, so that two daemons compete for the store."""

    seed_label = "second killer"

    def act(self) -> None:
        while not self._stop_event.is_set():
            self._run_and_kill("b", self._lifetime())
