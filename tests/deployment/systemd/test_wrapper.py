"""The wrapper in a booted systemd: its sandbox, arguments, files, streams and signals.

Most tests replace rotator with a shell script, because they examine what reaches the program.
"""

import re
import shlex
from collections.abc import Callable

import pytest

from tests.deployment.systemd.conftest import SystemdHost
from tests.deployment.systemd.unit_files import SERVICES, shared_settings
from tests.support.docs.guides import blocks
from tests.support.stand import eventually

DROP_IN = """\
[Service]
MemoryDenyWriteExecute=no
ProtectHome=tmpfs
BindPaths="-/srv/my - app" -/srv/other
ReadWritePaths="-/srv/my app"
SupplementaryGroups=root
RestrictAddressFamilies=
SystemCallErrorNumber=
Environment="PATH=/usr/bin:/opt/a $b"
"""

PRESS_CTRL_C = """\
import os, pty, signal, sys
signal.signal(signal.SIGINT, signal.SIG_DFL)  # a background job inherits SIG_IGN
pid, terminal = pty.fork()
if pid == 0:
    os.execvp("wrapper", ["wrapper", "status"])
output = b""
for expected in sys.argv[1:]:
    while expected.encode() not in output:
        output += os.read(terminal, 100)
    os.write(terminal, b"\\x03")
print("exit", os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
"""


@pytest.fixture
def wrap(host: SystemdHost) -> Callable[[str, str], str]:
    """A function that makes a script the program of `wrapper`, and runs commands in /root."""

    def run(program: str, commands: str) -> str:
        host.machine.write("/opt/program", f"#!/bin/sh\n{program}\n")
        script = (
            "sed 's|^program=.*|program=/opt/program|' /usr/local/sbin/rotator > /usr/local/sbin/wrapper\n"
            f"chmod 755 /opt/program /usr/local/sbin/wrapper; cd /root; umask 077\n{commands}"
        )
        return host.machine.run("timeout", "60", "bash", "-c", script, check=False).stdout

    return run


@pytest.mark.parametrize("drop_in", ["", DROP_IN], ids=["as shipped", "with a drop-in"])
def test_a_command_has_the_settings_of_the_service(host: SystemdHost, wrap, drop_in: str) -> None:
    host.machine.drop_in(drop_in)
    lines = [*shared_settings(SERVICES[0]).splitlines(), *DROP_IN.splitlines()]
    names = {line.partition("=")[0] for line in lines if line[:1].isalpha()}
    # The service only needs the configuration's directory to exist.
    show = f"systemctl show -p {','.join(names - {'ConfigurationDirectory'})}"
    actual = wrap(
        "echo started; cat",
        f"coproc {{ exec wrapper status; }}; read -u $COPROC; {show} 'run-r*.service'; kill $!; wait",
    )
    expected = host.machine.run(*show.split(), "rotator.service").stdout
    assert "ProtectSystem=strict" in expected
    actual = actual.replace("ROTATOR_CONFIG=/etc/rotator/config.toml SUDO_USER=", "")
    assert sorted(map(str.strip, actual.splitlines())) == sorted(expected.splitlines())


def test_with_the_timer_a_command_has_the_settings_of_the_timer_s_service(
    host: SystemdHost, wrap
) -> None:
    machine = host.machine
    machine.drop_in("[Service]\nEnvironment=LANG=once\n", "rotator-once.service")
    machine.systemctl("disable", "rotator.service")
    machine.systemctl("enable", "rotator-once.timer")
    output = wrap("echo $LANG", "wrapper status")
    machine.systemctl("disable", "rotator-once.timer")
    machine.drop_in("", "rotator-once.service")
    assert output == "once\n"


def test_a_broken_drop_in_is_named_and_does_not_prevent_a_leak_response(
    host: SystemdHost, wrap
) -> None:
    host.machine.drop_in("[Service]\nReadWritePaths=/missing\n")
    assert "check the drop-ins" in wrap("cat", "echo key | wrapper status")
    assert wrap("cat", "echo key | wrapper leaked").endswith("continuing without it\nkey\n")


def test_arguments_streams_and_the_exit_code_pass_unchanged(wrap) -> None:
    arguments = ["hold", "$HOME", "--reason", "${HOME} $$5 %h * \\n 'a'\nb$", "", "--", "-x"]
    output = wrap('printf "[%s]" "$@"; exit 3', f"wrapper {shlex.join(arguments)} <&-; echo $?")
    assert output == "".join(f"[{argument}]" for argument in arguments) + "3\n"
    commands = (
        "head -c 3M /dev/urandom > data\n"
        "cat data | wrapper store restore - --yes 2>/dev/null | cmp - data; echo $?\n"
        "wrapper store backup - < data > copy; cmp copy data; echo $?"
    )
    assert wrap("cat; echo note >&2", commands) == "0\nnote\n0\n"


def test_the_command_gets_the_operator_s_name_but_not_the_vault_token(wrap) -> None:
    commands = "SUDO_USER=operator1 VAULT_TOKEN=admin wrapper add secret/apps/shop"
    assert wrap('echo "[$SUDO_USER][$VAULT_TOKEN]"', commands) == "[operator1][]\n"


def test_a_private_or_relative_file_reaches_the_command_and_no_copy_stays(wrap) -> None:
    cases = {
        "customer import 'my $file'": "private",
        # The wrapper must recognize the alias itself.
        "customers import --group file --dry-run ./file": "private",
        "--log-level info audit verify --ledgers /root/file": "private",
        "store restore --yes -- -file": "private",
        "store move-to-vault link": "private",
        "check --config=file": "private",
        "leaked --include-hashes --key-file file": "private",
        "customer import ../opt/public": "public",
        "customer import /opt/public": "/opt/public",
        "customer import missing": "/root/missing",
        "customer import x --group file": "file",
        "rotate file": "file",
        "add secret/apps/shop": "secret/apps/shop",
        "add app/link": "/root/app/link",
        "add ./app/missing": "/root/app/missing",
        "add missing": "/root/missing",
    }
    program = 'for last; do :; done; case $last in /run/*) cat "$last" ;; *) echo "$last" ;; esac'
    commands = [
        "echo private | tee file 'my $file' > ./-file; ln -sf file link",
        "mkdir -p app; ln -sf gone app/link",
        "echo public > /opt/public; chmod 644 /opt/public",
        *(f"wrapper {arguments}" for arguments in cases),
        "find /run/rotator-* -type f",
    ]
    assert wrap(program, "\n".join(commands)).splitlines() == list(cases.values())


@pytest.mark.parametrize(
    ("arguments", "advice"),
    [
        ("store backup /tmp/backup", "rotator store backup - > FILE"),
        ("store backup --force backup", "rotator store backup - > FILE"),
        ("store move --yes /tmp/store", "temporary directories"),
        ("store move store", "home directories"),
    ],
)
def test_output_that_would_be_lost_is_refused(wrap, arguments: str, advice: str) -> None:
    output = wrap("echo started", f"wrapper {arguments}; echo exit $?")
    assert advice in output
    assert output.endswith("exit 2\n")
    assert "started" not in output


@pytest.mark.parametrize(
    ("program", "prompts", "code"),
    [
        ("echo ready; exec sleep 100", "ready", 130),
        (
            """trap 'trap "exit 1" INT; echo finishing' INT; echo ready; while :; do sleep 0.05; done""",
            "ready finishing",
            1,
        ),
    ],
    ids=["the first kills", "the second quits"],
)
def test_each_ctrl_c_reaches_the_command(wrap, program: str, prompts: str, code: int) -> None:
    commands = (
        f"python3 -c {shlex.quote(PRESS_CTRL_C)} {prompts}\n"
        "systemctl list-units --no-legend --state=running 'run-r*.service'"
    )
    assert wrap(program, commands) == f"exit {code}\n"


def test_terminating_the_wrapper_stops_the_command(wrap) -> None:
    commands = "coproc { exec wrapper status; }; read -u $COPROC; kill $!; wait $!; echo $?"
    program = "trap 'exit 7' TERM; echo ready; while :; do sleep 0.05; done"
    assert wrap(program, commands) == "7\n"


@pytest.mark.parametrize(
    "directory", ["/srv/billing", pytest.param("/home/me/billing", marks=pytest.mark.full)]
)
def test_check_reports_an_application_s_file_until_the_guide_s_drop_in_allows_writing_it(
    host: SystemdHost, request: pytest.FixtureRequest, directory: str
) -> None:
    machine, file = host.machine, f"{directory}/.env"
    request.addfinalizer(lambda: machine.run_block("rm -f /etc/systemd/system/*.d/billing.conf"))
    (name,) = host.names()
    host.start([name])
    machine.run("mkdir", "-p", "-m", "700", "/home/me")
    machine.run("mkdir", "-p", directory)
    machine.write(file, f"KEY={host.value(name)}\n")
    # Even a file that everybody may write is read-only or hidden in the sandbox.
    machine.run("chmod", "666", file)
    machine.write("/etc/rotator/config.toml", f'{host.configure([name])}files = ["{file}"]\n')
    refused = machine.run("rotator", "check", check=False)
    assert refused.returncode != 0
    assert re.search(rf"^FAIL .*{file}.*\n.*needs a drop-in", refused.stdout, re.MULTILINE), (
        refused.stdout
    )

    machine.run("chmod", "600", file)
    (block,) = blocks("delivery.md", "Let the service write an application's file")
    machine.run_block(block.replace("/srv/billing", directory))
    for command in (
        f"rotator rotate {name}",
        f"systemctl start rotator-rotate@{name}",
        "systemctl kill --kill-whom=main -s USR1 rotator.service",
    ):
        before = host.value(name)
        machine.run_block(command)
        line = f"KEY={host.wait_for_key(name, other_than=before)}\n"
        eventually(lambda line=line: machine.read(file) == line, f"`{command}` writes the file", 30)
