"""The two installations of the revocation drill. Both have the default settings."""

import json
import re
import shlex
import uuid
from abc import ABC, abstractmethod
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, chdir, closing
from functools import partial
from pathlib import Path
from unittest.mock import patch

from rotator.adapters.clock import SystemClock
from rotator.config import Config, load
from rotator.daemon.jobs import Job
from rotator.daemon.notifications import NotificationLoop
from rotator.sandbox.openrouter import key_hash
from rotator.sandbox.server import Sandbox
from tests.applications.model import Machine, read_active_key
from tests.applications.virtual_time import VaultTime, VirtualTime
from tests.support.daemon.harness import running
from tests.support.network.proxy import Proxy
from tests.support.notifications import Receiver
from tests.support.processes.harness import JsonClient
from tests.support.scenarios.delays import measured_profile
from tests.support.servers.vault_server import VaultServer
from tests.support.stand import FIELD, eventually

CUSTOMER = "customers/acme"

_VAULT_CONFIG = """\
instance = "drill"
[openrouter]
base_url = "{openrouter}"
management_key = {{ file = "{folder}/management-key" }}
[vault]
address = "{vault}"
auth = {{ method = "token", token = {{ file = "{folder}/token" }} }}
state = "{prefix}/rotator"
[audit]
path = "{folder}/audit.jsonl"
[policy.standard]
every = "30d"
"""

_GROUP = """
[[group]]
name = "customers"
members = "{0}/roster"
secret = "{0}/customers/{{member}}"
policy = "standard"
key = {{ limit = 20, limit_reset = "monthly" }}
"""


class Drill(ABC):
    """Applications, their operator, and an OpenRouter with the measured profile.

    Attributes:
        interval: the seconds between two polls or runs.
        names: the targets whose applications must work.
        outage: the seconds for which at least one of those applications was rejected.
        restart_blocker: a file whose existence makes every restart command fail.
    """

    interval: int
    _prefix = "secret"

    def __init__(self, stack: ExitStack, home: Path, receiver: Receiver) -> None:
        self.time = time = VirtualTime()
        for method in ("now", "monotonic", "sleep"):
            stack.enter_context(patch.object(SystemClock, method, getattr(time, method)))
        submit = ThreadPoolExecutor.submit

        def submit_task(pool, *call, **options):
            return submit(pool, time.run_task, partial(*call, **options))

        stack.enter_context(patch.object(ThreadPoolExecutor, "submit", submit_task))
        stack.enter_context(chdir(home))
        self.sandbox = stack.enter_context(Sandbox(with_vault=False, now=time.now, seed=1))
        self.account = self.sandbox.account
        self.account.deviations = measured_profile()
        self.machine = Machine(home, self.sandbox, time)
        self.names: list[str] = []
        self.outage = 0.0
        self.restart_blocker = home / "broken"
        self._stack = stack
        self._receiver = receiver

    @abstractmethod
    def loaded_key(self, name: str) -> str:
        """Return the key with which an application sends its requests."""

    @abstractmethod
    def paste(self, name: str, key: str) -> None:
        """Give an application a key without rotator."""

    @abstractmethod
    def wait(self, seconds: float) -> None:
        """Let time pass while rotator polls or runs."""

    @abstractmethod
    def _add(self, name: str) -> None:
        """Configure a target for an application."""

    @abstractmethod
    def _schedule(self) -> None:
        """Start rotator, and return right after its first poll or run."""

    def deploy(self, name: str, key: str) -> None:
        """Write a key into an application's own file, and restart the application."""
        folder = self.machine.home / name
        folder.mkdir(exist_ok=True)
        for file in (folder / ".env", folder / "loaded"):
            file.touch(0o600)
            file.write_text(f"{FIELD}={key}\n")

    def _format_restart(self, name: str) -> str:
        # The commands differ, because rotator takes equal commands for restarts of one service.
        return f"test ! -e {self.restart_blocker} && cp .env {name} && mv {name} loaded"

    def start(
        self, *names: str, customer: bool = False, shared_key: str = "", **key_settings: object
    ) -> None:
        """Put running applications under rotator's management."""
        for name in names:
            self.paste(name, shared_key or self.create_key(**key_settings))
            self._add(name)
        self.names += names
        url_file = self.save_credential("notify-url", self._receiver.url)
        self._configure(f'[notify]\nto = [{{ file = "{url_file}" }}]')
        if customer:
            self._configure(_GROUP.format(self._prefix))
            self.run("customer", "add", "acme")
            self.names.append(CUSTOMER)
        self.send_requests()
        self.time.on_advance = self._count_outage
        self._schedule()

    def _configure(self, toml: str) -> None:
        with self.machine.config.open("a") as config:
            config.write(f"\n{toml}\n")

    def save_credential(self, name: str, value: str) -> Path:
        file = self.machine.config.with_name(name)
        file.touch(0o600)
        file.write_text(value)
        return file

    def create_key(self, **settings: object) -> str:
        owner = f"Bearer {self.sandbox.management_key}"
        return self.account.create_key(owner, {"name": "console", **settings})["key"]

    def loaded_hash(self, name: str) -> str:
        return key_hash(self.loaded_key(name))

    def list_rejected(self) -> list[str]:
        return [name for name in self.names if not self.machine.works(self.loaded_key(name))]

    def _count_outage(self, seconds: float) -> None:
        if not all(self.machine.works(self.loaded_key(name)) for name in self.names):
            self.outage += seconds

    def send_requests(self) -> None:
        """Request a completion for each application. A rejection raises."""
        for name in self.names:
            self.account.complete(f"Bearer {self.loaded_key(name)}", {})

    def run(self, *arguments: object, given: str = "") -> None:
        """Run a command that must succeed."""
        result = self.machine.rotator(*arguments, given=given)
        assert result.exit_code == 0, result.output

    @property
    def notifications(self) -> list[str]:
        return [message["message"] for message in self._receiver.messages]

    def await_notification(self) -> str:
        """Wait for the next notification, for at most five polls or runs."""
        count = len(self.notifications)
        for _ in range(5 * self.interval):
            self.wait(1)
            if len(self.notifications) > count:
                return self.notifications[count]
        raise AssertionError(f"no notification followed {self.notifications}")

    def follow(self, notification: str, *, after: str = "") -> None:
        """Run a notification's first command as printed, or the first one after some words."""
        command = re.search(rf"{after}[^`]*`rotator ([^`]+)`", notification)
        assert command, notification
        self.run(*shlex.split(command[1]))


class SingleRuns(Drill):
    """What `add .env --restart` sets up, with the schedule of `service install`."""

    interval = 900

    def loaded_key(self, name: str) -> str:
        if name == CUSTOMER:
            return read_active_key(self.machine.store / f"secret/{name}.env")
        return read_active_key(self.machine.home / name / "loaded")

    def paste(self, name: str, key: str) -> None:
        self.deploy(name, key)

    def _add(self, name: str) -> None:
        with chdir(name):
            self.run("add", ".env", "--restart", self._format_restart(name))

    def _schedule(self) -> None:
        # A scheduler lacks the shell's environment, so the management key is in a file.
        file = self.save_credential("management-key", self.sandbox.management_key)
        config = self.machine.config
        variable = 'env = "OPENROUTER_MANAGEMENT_KEY"'
        config.write_text(config.read_text().replace(variable, f'file = "{file}"'))
        self._next_run = self.time.monotonic()
        self.wait(0)

    def wait(self, seconds: float) -> None:
        end = self.time.monotonic() + seconds
        while self._next_run <= end:
            self.time.sleep(self._next_run - self.time.monotonic())
            self._next_run = self.time.monotonic() + self.interval
            self.machine.rotator("run", "--once")
        self.time.sleep(end - self.time.monotonic())


class DaemonWithVault(Drill):
    """The daemon, and applications that read their key from Vault for each request."""

    interval = 60

    def __init__(self, stack: ExitStack, home: Path, receiver: Receiver, vault: VaultServer):
        super().__init__(stack, home, receiver)
        self._prefix = f"secret/{uuid.uuid4().hex}"
        proxy = stack.enter_context(Proxy(vault.address, record=False))
        proxy.meddle = self._vault_time = VaultTime(self.time.now)
        self._vault = (proxy.url, {"X-Vault-Token": vault.root_token})
        self._keys: dict[tuple[str, int], str] = {}
        folder = self.machine.config.parent
        folder.mkdir(parents=True)
        self.save_credential("token", vault.root_token)
        self.save_credential("management-key", self.sandbox.management_key)
        addresses = {"openrouter": self.sandbox.openrouter_url, "vault": proxy.url}
        self._configure(_VAULT_CONFIG.format(folder=folder, prefix=self._prefix, **addresses))

    def _path_of(self, name: str) -> str:
        return f"/v1/{self._prefix.replace('/', '/data/')}/{name}"

    def delete_state(self, *documents: str, route: str = "metadata") -> None:
        """Delete some of rotator's documents with all versions, or by the route `data` only the last."""
        with closing(JsonClient(*self._vault)) as client:
            for name in documents:
                self._call_vault("GET", f"rotator/{name}")  # Vault also accepts a mistyped name.
                client.call("DELETE", self._path_of(f"rotator/{name}").replace("data", route, 1))

    def write_secret(self, name: str, fields: dict) -> None:
        self._call_vault("POST", name, {"data": fields})

    def _call_vault(self, method: str, name: str, body: dict | None = None) -> dict:
        with closing(JsonClient(*self._vault)) as client:
            status, response = client.call(method, self._path_of(name), body)
        assert status == 200, response
        return response["data"]

    def loaded_key(self, name: str) -> str:
        # To save time, a secret is read again only after it was written.
        version = (name, self._vault_time.writes[self._path_of(name)])
        if version not in self._keys:
            self._keys[version] = self._call_vault("GET", name)["data"].get(FIELD)
        return self._keys[version]

    def paste(self, name: str, key: str) -> None:
        self.write_secret(name, {FIELD: key})

    def _add(self, name: str) -> None:
        self._configure(f'[[target]]\nname = "{name}"\nsecret = "{self._prefix}/{name}"')

    def config(self) -> Config:
        return load(self.machine.config)

    def _schedule(self) -> None:
        # The pause between two secrets takes real time, in which no virtual time passes.
        pace = "rotator.daemon.secret_watch.MAX_VAULT_REQUESTS_PER_SECOND"
        self._stack.enter_context(patch(pace, 10_000))
        with patch("rotator.daemon.loop.TimerScheduler", lambda: self.time):
            self._daemon = daemon = self._stack.enter_context(running(self))
        runtime = daemon._runtime
        every = runtime.config.notify.every
        loop = NotificationLoop(daemon.state, runtime.notifier, every, runtime.context)
        self.time.run_every(every, loop.send, "notifications")
        self.time.settle = lambda: eventually(self._is_idle, "the daemon is idle")
        self.time.settle()
        self.wait(self.interval)

    def _is_idle(self) -> bool:
        workers = self._daemon._reconciler._workers
        jobs = [self._daemon._jobs[job] for job in Job]
        # With all locks held, no work can pass unseen from one job or worker to another.
        with ExitStack() as locks:
            for lock in (workers._condition, *(job._lock for job in jobs)):
                locks.enter_context(lock)
            has_tasks = workers._queue or workers._waiting_by_busy_target
            return not (has_tasks or any(job._thread for job in jobs))

    def wait(self, seconds: float) -> None:
        self.time.sleep(seconds)


class RunsWithVault(DaemonWithVault):
    """Vault without a daemon, whose polls would take too long for weeks. The test starts each run."""

    def _schedule(self) -> None:
        self.run("run", "--once")


class DaemonWithFiles(DaemonWithVault):
    """The daemon, and applications that load their own file when a hook restarts them."""

    def loaded_key(self, name: str) -> str:
        return read_active_key(self.machine.home / name / "loaded")

    def paste(self, name: str, key: str) -> None:
        super().paste(name, key)
        self.deploy(name, key)

    def _add(self, name: str) -> None:
        super()._add(name)
        folder = self.machine.home / name
        call = json.dumps(["sh", "-c", f"cd {folder} && {self._format_restart(name)}"])
        self._configure(f'files = ["{folder}/.env"]')
        self._configure(f'[[hook]]\non = "published"\ntargets = ["{name}"]\ncall = {call}')
