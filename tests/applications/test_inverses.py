"""Each setup command is undone by its inverse, in a random order among rotations.

A setup is a generator: it runs its command, yields, and runs the inverse when it is resumed.
"""

import shutil
from datetime import timedelta
from random import Random

import pytest

from rotator.config import load
from rotator.sandbox.openrouter import key_hash
from tests.applications.model import RESTART, Application, Setup, Target, Traffic, open_machine
from tests.support.command_line import run_cli
from tests.support.network.loopback import Receiver
from tests.support.schedulers import FakeMachine
from tests.support.tiers import FULL


class User:
    """Has the application `base` from start to end, and sets up other things beside it."""

    def __init__(self, machine, receiver, random):
        self.machine = machine
        self.receiver = receiver
        self.random = random
        self.running = []
        self.destinations = []
        self.base = self.add_application("base", machine.create_key())

    def run(self, *arguments):
        result = self.machine.rotator(*arguments)
        assert result.exit_code == 0, "\n".join((*self.machine.history, result.output))

    def start(self, application, key):
        application.directory.mkdir(exist_ok=True)
        application.env_file.write_text(f"OPENROUTER_API_KEY={key}\n")
        shutil.copy(application.env_file, application.directory / "loaded")

    def create_application(self, name, key):
        application = Application(
            Target(name, name, Setup.SHARED), self.machine.home / name, Traffic.BUSY
        )
        self.start(application, key)
        self.running.append(application)
        return application

    def add_application(self, name, key, *options):
        application = self.create_application(name, key)
        self.run("add", application.env_file, "--restart", RESTART, *options)
        return application

    def delete(self, application):
        self.running.remove(application)
        shutil.rmtree(application.directory)

    def pass_days(self, days):
        self.machine.clock.advance(timedelta(days=days))
        self.use_applications()
        self.run("run", "--once")

    def use_applications(self):
        for application in self.running:
            assert self.machine.works(application.loaded_key), "\n".join(self.machine.history)
            self.machine.send_requests(application)

    def read_settings(self):
        """Return what the configuration means, and the limit of the key that `base` uses."""
        config = load(self.machine.config)
        limits = {key["hash"]: key["limit"] for key in self.machine.account.all_keys()}
        return config.targets, config.hooks, config.notify, limits[key_hash(self.base.loaded_key)]


def application_with_own_key(user):
    options = user.random.choice(((), ("--every", "7d"), ("--limit", "20/week")))
    application = user.add_application("shop", user.machine.create_key(), *options)
    yield
    user.run("remove", user.random.choice(("shop", application.env_file)), "--yes")


def application_that_is_deleted(user):
    key = user.random.choice((user.base.loaded_key, user.machine.create_key()))
    application = user.add_application("trial", key)
    yield
    user.delete(application)
    user.machine.rotator("rotate", "--all", "--yes")  # the delivery fails, unless it is on hold
    user.run("remove", application.env_file, "--yes")


def application_with_shared_key(user):
    application = user.add_application("blog", user.base.loaded_key)
    yield
    user.run("remove", application.env_file, "--yes")
    user.use_applications()
    user.start(application, user.machine.create_key())  # as `remove` advises


def pushed_key(user):
    key = user.machine.create_key()
    user.create_application("ci", key)
    push = 'echo "OPENROUTER_API_KEY=$(cat)" > ci/loaded'
    user.run("add", "--name", "ci", "--push", push, "--replaces", key_hash(key))
    yield
    user.run("remove", "ci", "--yes")


def limit(user):
    user.run("add", "--name", "base", "--limit", user.random.choice(("50", "5/day")))
    yield
    user.run("add", "--name", "base", "--limit", user.random.choice(("none", "unlimited")))


def hold(user):
    user.run("hold", "base", "--reason", "a release")
    yield
    user.run("release", "base")


def destination(user):
    scheme = "form" if "json" in user.destinations else "json"
    command = ["--config", str(user.machine.config), "notify", "add", "--yes"]
    result = run_cli(*command, stdin=user.receiver.url(scheme))
    assert result.exit_code == 0, result.output
    user.destinations.append(scheme)
    yield
    user.run("notify", "remove", user.destinations.index(scheme) + 1, "--yes")
    user.destinations.remove(scheme)


def ping(user):
    user.run("service", "install", "--yes", "--ping", user.receiver.url("http"))
    yield
    user.run("notify", "remove", "ping", "--yes")


SETUPS = (
    application_with_own_key,
    application_that_is_deleted,
    application_with_shared_key,
    pushed_key,
    limit,
    hold,
    destination,
    destination,
    ping,
)


@pytest.fixture
def scheduler(tmp_path, monkeypatch):
    scheduler = FakeMachine(tmp_path.resolve(), monkeypatch)
    monkeypatch.setenv("PATH", f"{scheduler.root}/bin:/usr/bin:/bin")  # for the hooks
    return scheduler


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(1, 31 if FULL else 3))
def test_each_setup_command_is_undone_by_its_inverse(seed, scheduler):
    random = Random(seed)
    with open_machine(scheduler.home, seed) as machine, Receiver() as receiver:
        user = User(machine, receiver, random)
        user.run("service", "install", "--yes")
        before = user.read_settings()

        steps = [setup(user) for setup in SETUPS] * 2
        random.shuffle(steps)
        for step in steps:
            next(step, None)
            if random.random() < 0.3:
                user.run("rotate", "base")
            if random.random() < 0.5:
                user.pass_days(random.choice((1, 6, 11, 31)))
            user.use_applications()

        assert user.read_settings() == before
        for days in (0, 11, 31):
            user.pass_days(days)
            user.run("status")
        assert user.read_settings() == before

        assert scheduler.entries()
        user.run("uninstall", "--yes")
        assert not scheduler.entries()
        user.use_applications()
