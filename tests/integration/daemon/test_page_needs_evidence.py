"""Property: two polls after any event, the status page is no greener than `rotator status`.

One daemon runs on its own timers. `PAGE_SEEDS=FIRST:COUNT` runs other seeds.
"""

import json
import os
import random
from contextlib import closing

import pytest

from rotator.daemon.jobs import Job
from rotator.sandbox.faults import Fault, FaultKind
from rotator.wiring.mode import Mode, Needs
from tests.support.daemon.timed_daemon import TimedDaemon
from tests.support.scenarios.customers import GROUP
from tests.support.scenarios.existing_keys import hash_of, make_key
from tests.support.tiers import FULL

pytestmark = pytest.mark.usefixtures("fixed_date")

NAMES = ("billing", "chat")
TWO_POLLS = 125
FIRST, COUNT = map(int, os.environ.get("PAGE_SEEDS", "0:40" if FULL else "0:4").split(":"))

COMMANDS = {
    Mode.ADD: "add --name {name} --limit {number}/month --yes",
    Mode.ADOPT: "adopt {name}",
    Mode.CUSTOMER: "customer {verb} acme --timeout 10s",
    Mode.DELIVER: "deliver {name} --timeout 10s",
    Mode.HOLD: "hold {name} --why test",
    Mode.KEYS_DISABLE: "keys disable laptop --yes",
    Mode.KEYS_ENABLE: "keys enable laptop",
    Mode.KEYS_LIMIT: "keys limit laptop {number}/month",
    Mode.LEAKED: "leaked --yes",
    Mode.RELEASE: "release {name}",
    Mode.REMOVE: "remove former --revoke --yes",
    Mode.RETIRE: "retire {name} --timeout 10s",
    Mode.ROLLBACK: "rollback {name} --timeout 10s",
    Mode.ROTATE: "rotate {name} --timeout 10s",
    Mode.RUN_ONCE: "run --once --force",
}
ALL = [{}]
WRITES = [{"method": method} for method in ("POST", "PUT", "PATCH", "DELETE")]
SCOPES = {
    "openrouter": [ALL, [{"method": "GET", "path": "*/v1/keys"}], WRITES],
    "vault": [ALL, [{"method": "GET", "path": "*/metadata/*"}], WRITES],
}
"""All calls of a service, only its listings, or only its writes."""


class World:
    def __init__(self, stand, daemon, monkeypatch, seed):
        self.stand, self.daemon, self.monkeypatch = stand, daemon, monkeypatch
        self.random = random.Random(seed)
        self.log = []
        stand.write([*NAMES, "former"], more=GROUP)
        make_key(stand, name="laptop")
        for command in ("customer add acme", "run --once", "rotate --all", "remove former --yes"):
            assert stand.call(*command.split()).exit_code == 0
        daemon.restart()

    def add_fault(self, api=None, scope=None, kind=None):
        api = api or self.random.choice(list(SCOPES))
        fault = {
            "api": api,
            "kind": kind or self.random.choice(list(FaultKind)),
            "status": self.random.choice((403, 500, 503)),
        }
        scope = scope or self.random.choice(SCOPES[api])
        self.log.append((fault, scope[0]))
        for calls in scope:
            lasting = Fault(**fault, **calls, seconds=0.005, retry_after=5, count=None)
            self.stand.sandbox.faults.add(lasting)

    def recover(self):
        self.log.append("recovery")
        self.stand.sandbox.faults.clear()

    def run_command(self, mode=None):
        name = self.random.choice(NAMES)
        verb = self.random.choice(("suspend", "resume"))
        line = COMMANDS[mode or self.random.choice(list(COMMANDS))]
        line = line.format(name=name, verb=verb, number=self.random.randint(10, 99))
        key = self.stand.value(name).encode()
        self.monkeypatch.setattr("rotator.cli.commands.leaked.command.read_input", lambda: key)
        self.log.append((line, self.stand.call(*line.split()).exit_code))
        self.daemon.daemon.follow_file(lambda: False)

    def fail_a_command(self):
        self.add_fault("openrouter", WRITES)
        self.run_command()

    def disable_in_console(self):
        name = self.random.choice(NAMES)
        self.log.append(f"the key of {name} is disabled")
        self.stand.sandbox.account.set_disabled(hash_of(self.stand.value(name)), disabled=True)

    def restart(self):
        self.log.append("restart")
        self.daemon.restart()

    def reload(self):
        self.log.append("reload")
        self.stand.path.write_text(f"{self.stand.path.read_text()}\n")
        self.daemon.daemon.reload()

    def compare(self):
        """Return whether `status` succeeds, whether the page is green, and both counts of `ok`."""
        self.daemon.settle()
        tone, headline, page_count = self.daemon.read_verdict()
        status = self.stand.call("status", "--all", "--json")
        report = json.loads(status.stdout or "{}")
        # Without OpenRouter, `status` says that it could not check any of its rows.
        rows = () if report.get("openrouter_error") else report.get("targets", ())
        self.log.append((status.exit_code, [row["state"] for row in rows], headline, page_count))
        return (
            status.exit_code == 0,
            tone == "fine",
            sum(r["state"] == "ok" for r in rows),
            page_count,
        )

    def check_after_two_polls(self):
        self.daemon.wait(TWO_POLLS)
        succeeds, is_green, count, page_count = self.compare()
        assert succeeds or not is_green, self.log
        assert page_count <= count, self.log

    def check_agreement_after_recovery(self):
        self.recover()
        self.daemon.wait(900)
        succeeds, is_green, count, page_count = self.compare()
        assert succeeds or not is_green, self.log
        assert page_count == count, self.log
        # An incident stays on the page for a day.
        assert is_green or not succeeds or "incident" in self.log[-1][2], self.log


@pytest.fixture
def build_world(stand, monkeypatch):
    with closing(TimedDaemon(stand, monkeypatch)) as daemon:
        yield lambda seed=0: World(stand, daemon, monkeypatch, seed)
        stand.sandbox.faults.clear()


def test_every_command_that_writes_beside_a_daemon_is_drawn():
    writing = {mode for mode in Mode if Needs.WRITES in mode.needs}
    assert writing - COMMANDS.keys() == {Mode.RUN, Mode.STORE, Mode.UNINSTALL}


@pytest.mark.parametrize("seed", range(FIRST, FIRST + COUNT))
def test_the_page_is_no_greener_than_status(build_world, seed):
    world = build_world(seed)
    events = [world.add_fault, world.recover, world.run_command, world.fail_a_command] * 2
    events += [world.disable_in_console, world.restart, world.reload]
    for event in world.random.choices(events, k=6):
        event()
        world.check_after_two_polls()
    world.check_agreement_after_recovery()


@pytest.mark.parametrize("case", ["errors", "failed command", "restart during an outage"])
def test_the_property_holds_after(build_world, case):
    world = build_world()
    if case == "errors":
        world.stand.sandbox.faults.add(Fault(kind=FaultKind.ERROR, api="openrouter", count=None))
    elif case == "failed command":
        world.add_fault("openrouter", WRITES, FaultKind.ERROR)
        world.run_command(Mode.RETIRE)
        assert world.log[-1][1] == 1, world.log
    else:
        world.disable_in_console()
        world.add_fault("openrouter", ALL, FaultKind.CUT)
        world.restart()
    world.check_after_two_polls()
    world.check_agreement_after_recovery()


@pytest.mark.parametrize(("path", "is_blamed"), [("*/apps/chat", True), ("*", False)])
def test_a_secret_is_blamed_only_if_no_outage_explains_its_failure(build_world, path, is_blamed):
    world = build_world()
    faults = world.stand.sandbox.faults
    faults.add(Fault(kind=FaultKind.ERROR, api="vault", path=path, status=503, count=None))
    daemon = world.daemon.daemon
    daemon._jobs[Job.SECRETS].start()
    world.daemon.settle()
    faults.clear()
    daemon._jobs[Job.STORE_RECOVERY].start()
    world.daemon.settle()
    assert daemon.state.outage is None
    assert (world.daemon.read_verdict()[1] == "Some secrets cannot be read") == is_blamed
