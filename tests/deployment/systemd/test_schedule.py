"""`rotator service install` under the real systemd and the real cron, in a container.

Each test follows a new user, who has an application, a wheel and the management key. `add` runs 40
days in the past, so that the key is due when the scheduler starts a run today.
"""

import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta

import pytest

from rotator.sandbox.server import Sandbox
from tests.deployment.downloads import PYTHON_PREFIX
from tests.deployment.systemd.machine import Machine
from tests.support.docs.guides import blocks
from tests.support.paths import ROOT
from tests.support.programs import find_program
from tests.support.stand import ShiftedClock, eventually

pytestmark = pytest.mark.full

APPLICATION = """\
import json, os, sys, time, urllib.error, urllib.request
key = open(".env").read().strip().partition("=")[2]  # read only at startup
body = json.dumps({"model": "m", "messages": [{"role": "user", "content": "hi"}]}).encode()
headers = {"Authorization": f"Bearer {key}", "Content-Type": "application/json"}
while True:
    request = urllib.request.Request(f"{sys.argv[1]}/chat/completions", body, headers)
    try:
        status = urllib.request.urlopen(request).status
    except urllib.error.HTTPError as error:
        status = error.code
    print(os.getpid(), key[-8:], status, flush=True)
    time.sleep(0.5)
"""

RESTART = """\
#!/bin/sh
[ ! -f pid ] || kill "$(cat pid)"
python3 app.py {url} >> calls 2>&1 &
echo $! > pid
"""

CLOCK_IN_THE_PAST = """\
from datetime import UTC, datetime, timedelta
from rotator.adapters.clock import SystemClock
SystemClock.now = lambda _: datetime.now(UTC) - timedelta(days=40)
"""

HOSTILE = """a b'c"d %h $HOME ${USER} \\\\ \\% é"""

WITHOUT_SYSTEMD = ("unshare", "--mount", "sh", "-c", 'mount -t tmpfs none /run/systemd; "$@"', "sh")
"""Runs a command as on a machine that was not booted with systemd."""


class User:
    """An ordinary user of the machine, with an account at a simulated OpenRouter."""

    def __init__(self, machine: Machine, name: str, sandbox: Sandbox, clock: ShiftedClock) -> None:
        self.machine = machine
        self.name = name
        self.sandbox = sandbox
        self.clock = clock
        self.home = f"/home/{name}"
        self.launcher: tuple[str, ...] = WITHOUT_SYSTEMD if "cron" in name else ()
        machine.run("useradd", "--create-home", "--shell", "/bin/bash", name)
        self.uid = machine.run("id", "-u", name).stdout.strip()

    def shell(self, script: str, *, show: bool = False) -> str:
        """Log in, run a script at the simulated OpenRouter's time, and log out."""
        login = (
            f'set -e; export PATH="$HOME/.local/bin:$PATH:{PYTHON_PREFIX}/bin" {"PYTHONPATH=/opt/past" * bool(self.clock.shift)} '
            f"OPENROUTER_MANAGEMENT_KEY={self.sandbox.management_key}\n{script}"
        )
        # pip's variables lead to the package index.
        names = self.machine.run("sh", "-c", "env | cut -d= -f1 | grep -iE '^PIP_|_proxy$|^HOME'")
        kept = ",".join(names.stdout.split())
        output = self.machine.run(
            *self.launcher, "runuser", "--login", "-w", kept, self.name, "-c", login
        ).stdout
        if show:
            print(f"{self.name}$ {script.strip()}\n{output}")
        return output

    def start_application(self) -> None:
        account = self.sandbox.account
        key = account.create_key(f"Bearer {self.sandbox.management_key}", {"name": "billing"})
        self.shell("mkdir billing")
        for name, text in {
            ".env": f"OPENROUTER_API_KEY={key['key']}\n",
            "app.py": APPLICATION,
            "restart": RESTART.format(url=self.sandbox.openrouter_url),
        }.items():
            self.machine.write(f"{self.home}/billing/{name}", text)
        self.machine.run("chown", "-R", f"{self.name}:", self.home)
        self.machine.run(
            *("runuser", self.name, "-c", f"cd {self.home}/billing; chmod +x restart; ./restart")
        )
        eventually(self.calls, "the application makes calls")

    def set_up_rotator(self) -> None:
        """Run the three commands. 40 days pass before the last."""
        self.shell("pipx install --python python3.15 /srv/wheel/*.whl", show=True)
        self.clock.shift = timedelta(days=-40)
        self.start_application()
        url = self.sandbox.openrouter_url
        self.shell(
            f"rotator add ~/billing/.env --restart ./restart --base-url {url} --yes", show=True
        )
        self.clock.shift = timedelta()
        self.installed = self.shell(f"{documented('Install')} --yes", show=True)

    def calls(self) -> list[list[str]]:
        """Return the process id, the end of the key and the HTTP status of each call."""
        result = self.machine.run("cat", f"{self.home}/billing/calls")
        return [line.split() for line in result.stdout.splitlines()]

    def wait_for_calls(self) -> None:
        count = len(self.calls())
        eventually(lambda: len(self.calls()) > count + 3, "the application still makes calls", 20)

    def expect_unattended_rotation(self) -> None:
        """Wait until a run has ended that gave the application a new key and restarted it."""
        first_pid, first_key, _ = self.calls()[0]
        eventually(lambda: self.calls()[-1][1] != first_key, "the application has a new key", 240)
        eventually(
            lambda: self.machine.run("pgrep", "-f", "run --once", check=False).returncode,
            "the run has ended",
        )
        self.wait_for_calls()
        assert self.calls()[-1][0] != first_pid
        assert {status for _, _, status in self.calls()} == {"200"}
        assert "rotator last ran" in self.shell("rotator status", show=True)
        print(f"The application made {len(self.calls())} calls with two keys; none was rejected.\n")

    def write_hostile_setup(self) -> str:
        """Put a program and a configuration at hostile paths, and return the command for them."""
        folder = f"{self.home}/{HOSTILE}"
        quoted = shlex.quote(folder)
        self.shell(f"mkdir {quoted}; ln -s /opt/rotator/bin/rotator {quoted}")
        config = f"""\
instance = "{self.name}"
openrouter.base_url = "{self.sandbox.openrouter_url}"
openrouter.management_key = {{ env = "OPENROUTER_MANAGEMENT_KEY" }}
store.path = "{self.home}/store"
audit.path = "{self.home}/audit.jsonl"
target = [{{ name = "app", secret = "secret/app" }}]
"""
        self.shell(f"printf %s {shlex.quote(config)} > {quoted}/config.toml")
        return f"{quoted}/rotator --config {quoted}/config.toml"

    def has_first_key(self) -> bool:
        path = f"{self.home}/store/secret/app.env"
        return self.machine.run("test", "-s", path, check=False).returncode == 0


def documented(section: str) -> str:
    return blocks("schedule.md", f"{section} the schedule")[0].strip()


@pytest.fixture(scope="module")
def machine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Machine]:
    """A machine on which users can log in. It has the wheel, also installed in /opt/rotator."""
    for name in ("systemd-nspawn", "cron", "pipx"):
        find_program(name)
    folder = tmp_path_factory.mktemp("schedule")
    wheel = folder / "wheel"
    build = [sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", wheel]
    subprocess.run(build, cwd=ROOT, check=True, capture_output=True)
    subprocess.run(["chmod", "-R", "a+rX", wheel], check=True)
    shared = ("/etc/pam.d", "/etc/security", "/etc/login.defs", "/etc/alternatives")
    binds = {wheel: "/srv/wheel"} | {ROOT / path: path for path in shared}
    with Machine(folder, binds, {}, {}) as machine:
        group = machine.run("stat", "-c", "%g", "/usr/bin/crontab").stdout.strip()
        machine.run("install", "-d", "-m", "1730", "-g", group, "/var/spool/cron/crontabs")
        machine.systemctl("start", "dbus", "systemd-logind", "systemd-user-sessions")
        machine.run("mkdir", "-p", "/opt/past")
        machine.write("/opt/past/sitecustomize.py", CLOCK_IN_THE_PAST)
        machine.run("python3", "-m", "venv", "/opt/rotator")
        machine.run("sh", "-c", "/opt/rotator/bin/pip install /srv/wheel/*.whl")
        yield machine


@pytest.fixture
def user(machine: Machine, request: pytest.FixtureRequest) -> Iterator[User]:
    clock = ShiftedClock()
    with Sandbox(now=clock, with_vault=False) as sandbox:
        yield User(machine, request.param, sandbox, clock)


@contextmanager
def running_cron(machine: Machine) -> Iterator[None]:
    """Run cron in a time zone in which the next quarter of an hour starts within 70 seconds.

    Its mail is appended to /opt/mail.
    """
    minute = (datetime.now(UTC) + timedelta(seconds=70)).minute
    zone = f"TEST+0:{minute % 15:02}"
    machine.run("sh", "-c", ": > /opt/mail; chmod 666 /opt/mail; mkdir -p /opt/sbin")
    machine.run("cp", "/usr/sbin/cron", "/opt/sbin")
    machine.write("/opt/sbin/sendmail", "#!/bin/sh\ncat >> /opt/mail\n")
    machine.run("chmod", "755", "/opt/sbin/sendmail")
    machine.run(
        *("systemd-run", "--unit=test-cron", "--collect", f"--setenv=TZ={zone}"),
        *("-p", "KillMode=process", "-p", "BindPaths=/opt/sbin:/usr/sbin", "/opt/sbin/cron", "-f"),
    )
    try:
        yield
    finally:
        machine.systemctl("stop", "test-cron")


@pytest.mark.parametrize("user", ["ada"], indirect=True)
def test_a_user_timer_gives_an_application_a_new_key(machine: Machine, user: User) -> None:
    user.set_up_rotator()
    # Without polkit, only an administrator may enable lingering.
    for command in re.findall(r"`sudo (loginctl .*?)`", user.installed):
        machine.run(*command.split())
    machine.run("test", "-e", "/var/lib/systemd/linger/ada")
    user.shell("pipx reinstall --python python3.15 openrouter-rotator")
    (name,) = set(re.findall(r"rotator-\w{8}(?=\.timer)", user.installed))

    # The machine was off when a run was due. Nobody is logged in when it starts again.
    manager = f"user@{user.uid}.service"
    machine.systemctl("stop", manager)
    stamp = f"{user.home}/.local/share/systemd/timers/stamp-{name}.timer"
    machine.run("touch", "--no-create", "-d", "1 hour ago", stamp)
    machine.systemctl("start", manager)
    user.expect_unattended_rotation()
    assert machine.run("journalctl", "-q", "-t", "rotator", f"_UID={user.uid}").stdout == ""
    assert user.shell(f"systemctl --user show -P Result {name}") == "success\n"

    # The application is now in the service's control group.
    user.shell(f"systemctl --user start {name}")
    assert "Updated" in user.shell("rotator service install --yes")
    user.shell(f"{documented('Remove')} --yes", show=True)
    user.wait_for_calls()
    assert "rotator" not in user.shell("systemctl --user list-timers --all; ls -R .config/systemd")
    user.shell("kill $(cat billing/pid)")


@pytest.mark.parametrize("user", ["ada-cron"], indirect=True)
def test_cron_gives_an_application_a_new_key(machine: Machine, user: User) -> None:
    others = "# my jobs\n0 3 1 1 * date +\\%F\n"
    user.shell(f"printf %s {shlex.quote(others)} | crontab -")
    user.set_up_rotator()
    assert "no cron daemon is running" in user.installed
    with running_cron(machine):
        user.expect_unattended_rotation()
        assert "no cron daemon" not in user.shell("rotator service install --yes")
    assert machine.read("/opt/mail") == ""
    assert user.shell("crontab -l").count("run --once") == 1
    user.shell(f"{documented('Remove')} --yes", show=True)
    assert user.shell("crontab -l") == others
    user.shell("kill $(cat billing/pid)")


@pytest.mark.parametrize("user", ["bob"], indirect=True)
def test_systemd_runs_hostile_paths_for_a_user_without_a_session(machine, user: User) -> None:
    rotator = user.write_hostile_setup()
    machine.run("loginctl", "enable-linger", "bob")
    output = user.shell(f"unset XDG_RUNTIME_DIR; {rotator} service install --yes")
    user.shell(f"systemctl --user start {re.findall(r'rotator-[0-9a-f]{8}', output)[0]}")
    assert user.has_first_key()
    assert "Removed" in user.shell(f"{rotator} service remove --yes")


@pytest.mark.parametrize("user", ["bob-cron"], indirect=True)
def test_cron_runs_hostile_paths_and_mails_a_failure(machine: Machine, user: User) -> None:
    rotator = user.write_hostile_setup()
    hook = 'hook = [{ on = "published", call = ["false"] }]'
    user.shell(f"echo {shlex.quote(hook)} >> ~/a*/config.toml; {rotator} service install --yes")
    with running_cron(machine):
        eventually(lambda: "hook_failed" in machine.read("/opt/mail"), "cron mails the error")
    assert user.has_first_key()
    assert "Removed" in user.shell(f"{rotator} service remove --yes")


@pytest.mark.parametrize("user", ["eve"], indirect=True)
def test_root_gets_a_system_timer_for_files_of_its_own(machine: Machine, user: User) -> None:
    user.write_hostile_setup()
    config = f"{user.home}/{HOSTILE}/config.toml"
    key = f"OPENROUTER_MANAGEMENT_KEY={user.sandbox.management_key}"
    rotator = ("env", key, "/opt/rotator/bin/rotator", "--config")
    refused = machine.run(*rotator, config, "service", "install", "--yes", check=False)
    assert (refused.returncode, "another user can modify" in refused.stdout) == (2, True)

    machine.run("cp", config, "/etc/own.toml")
    output = machine.run(*rotator, "/etc/own.toml", "service", "install", "--yes").stdout
    (name,) = set(re.findall(r"/etc/systemd/system/(rotator-\w{8})", output))
    assert machine.property("UnitFileState", f"{name}.timer") == "enabled"
    machine.systemctl("start", name)
    assert user.has_first_key()
    machine.run(*rotator, "/etc/own.toml", "service", "remove", "--yes")
    assert (
        machine.run("find", "/etc/systemd", "/run/systemd/system", "-name", "rotator*").stdout == ""
    )


def test_the_wrapper_points_to_the_hardened_timer(machine: Machine) -> None:
    machine.write("/opt/wrapper", (ROOT / "deploy/systemd/rotator-admin").read_text())
    for command in ("install", "remove"):
        result = machine.run("sh", "/opt/wrapper", "service", command, "--yes", check=False)
        assert (result.returncode, "rotator-once.timer" in result.stdout) == (2, True), (
            result.stdout
        )
