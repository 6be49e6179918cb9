"""The commands of the quickstart and of the application guides work as printed, in the sandbox."""

import json
import os
import re
import shlex
import subprocess
import sys
from itertools import takewhile

import pytest

from rotator.config import load
from rotator.secret import Secret
from tests.support.docs.documented_commands import APPLICATION_COMMANDS
from tests.support.docs.guides import blocks
from tests.support.docs.markdown import part
from tests.support.paths import EXECUTABLE, ROOT
from tests.support.stand import FIELD

WITHOUT_SYSTEMD = """
import sys
from rotator.cli import main
from rotator.services.schedule import lookup
lookup.is_systemd_running = lambda _: False
del sys.argv[0]
sys.exit(main())
"""
"""Runs rotator so that it uses the fake crontab, and installs no timer on a developer's machine."""

FAKE_PROGRAMS = {
    # A new configuration must use the sandbox. The management key comes from a variable.
    "rotator": """case $1 in
  add | init) set -- "$@" --yes --base-url "$SANDBOX_URL" ;;
  service) exec "$PYTHON" -c "$WITHOUT_SYSTEMD" "$ROTATOR" "$@" --yes ;;
esac
exec "$ROTATOR" "$@"
""",
    "crontab": """case $1 in
  -l) cat ~/crontab 2>/dev/null || { echo "no crontab for you" >&2; exit 1; } ;;
  *) cat "${1:--}" > ~/crontab ;;
esac""",
    "docker": "cp .env loaded",
    "pm2": "cp .env loaded",
    "systemctl": "cp .env loaded",
    "gh": "cat > ~/pushed",
    "aws": """[ "$2" != get-secret-value ] || exec cat ~/pushed-to-aws
for last; do :; done; cat "${last#file://}" > ~/pushed-to-aws""",
    "openclaw": "cat > ~/pushed",
    # The directory ~/web2 stands for the home directory on a second machine.
    "scp": 'cp "$1" "$HOME/${2%%:*}/${2#*:}"',
    "ssh": 'cd "$HOME/$1" && sh -c "$2"',
}


class Reader:
    """A user who pastes commands into a shell, and has two applications with a key each."""

    def __init__(self, stand):
        self.stand = stand
        self.home = stand.folder
        (self.home / "bin").mkdir(0o755)
        for name, script in FAKE_PROGRAMS.items():
            (self.home / "bin" / name).write_text(f"#!/bin/sh\n{script}\n")
            (self.home / "bin" / name).chmod(0o755)
        self.keys = {name: stand.make_key(name) for name in ("billing", "shop")}
        for name, key in self.keys.items():
            (self.home / name).mkdir(0o755)
            (self.home / name / ".env").write_text(f"{FIELD}={key}\n")

    def paste(self, script):
        result = subprocess.run(
            ["bash", "-ec", script],
            cwd=self.home,
            env={
                "HOME": str(self.home),
                "PATH": f"{self.home / 'bin'}:{os.environ['PATH']}",
                "ROTATOR": str(EXECUTABLE),
                "PYTHON": sys.executable,
                "WITHOUT_SYSTEMD": WITHOUT_SYSTEMD,
                "PYTHONPATH": str(ROOT),
                "SANDBOX_URL": self.stand.sandbox.openrouter_url,
                "OPENROUTER_MANAGEMENT_KEY": self.stand.sandbox.management_key,
            },
            input="",
            capture_output=True,
            text=True,
            check=False,
        )
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout

    def key_in(self, name):
        return Secret((self.home / name).read_text()).extract_key().reveal()


@pytest.fixture
def reader(embedded):
    return Reader(embedded)


@pytest.mark.slow
def test_the_quickstart_leads_from_a_file_to_an_application_with_a_new_key(reader):
    install, add, selftest, schedule, rotate = blocks("quickstart.md")
    assert selftest == "rotator selftest\n"  # which the tests of the self-test run
    assert install == "pipx install --python python3.15 .\n"  # which the deployment tests run
    reader.paste(add + schedule + rotate)
    assert "run --once" in (reader.home / "crontab").read_text()
    assert reader.key_in("billing/loaded") != reader.keys["billing"]
    assert reader.stand.works(reader.key_in("billing/loaded"))
    reader.paste("rotator rollback billing")
    assert reader.key_in("billing/loaded") == reader.keys["billing"]


@pytest.mark.slow
def test_the_application_guide_sets_up_a_restart_and_a_ci_secret(reader):
    replaced = Secret(reader.stand.make_key("ci")).sha256()
    _, status, _, add, _, push, *_ = blocks("applications.md")
    output = reader.paste((add + push + status).replace("HASH", replaced[:12]))
    assert reader.key_in("shop/loaded") == reader.keys["shop"]
    assert reader.stand.works((reader.home / "pushed").read_text())
    assert re.search(r"^  used ", output, re.MULTILINE)


@pytest.mark.slow
def test_the_application_guide_adds_a_second_destination(reader):
    replaced = Secret(reader.stand.make_key("ci")).sha256()
    first, both, _ = blocks("applications.md", "Push the key to a CI or hosting secret")
    reader.paste(first.replace("HASH", replaced[:12]) + both)
    key = reader.key_in("pushed")
    assert (reader.home / "pushed-to-aws").read_text() == key
    reader.paste("rotator rotate ci --compromised")
    assert reader.key_in("pushed-to-aws") == reader.key_in("pushed") != key


@pytest.mark.slow
def test_the_application_guide_keeps_the_other_fields_of_an_aws_secret(reader):
    *_, add = blocks("applications.md", "Push the key to a CI or hosting secret")
    secret = reader.home / "pushed-to-aws"
    others = {"DB_PASSWORD": 'a\\n "b" $c', "PORT": 5432}
    secret.write_text(json.dumps({FIELD: "old", **others}))
    reader.paste(add)
    fields = json.loads(secret.read_text())
    assert reader.stand.works(fields.pop(FIELD))
    assert fields == others
    secret.write_text("not JSON")
    reader.paste("! rotator deliver api")
    assert secret.read_text() == "not JSON"


@pytest.mark.slow
def test_the_page_of_changes_changes_moves_renames_and_removes_an_application(reader):
    (add,) = blocks("applications.md", "Add another application")
    change, remove_limit, restart, move, remove, *_ = blocks("changes.md")
    config = reader.home / ".config/rotator/config.toml"
    reader.paste(add.splitlines(keepends=True)[0] + change)
    (shop,) = load(config).targets
    assert (shop.policy.every.days, shop.key.limit) == (7, 50)
    reader.paste(remove_limit + restart + move)
    (shop,) = load(config).targets
    assert shop.key.limit != 50
    assert re.findall(r"pm2 (\w+)", config.read_text()) == ["reload"]
    assert shop.files == (str(reader.home / "store/.env"),)
    config.write_text(re.sub(r'(name = |targets = \[)"shop"', r'\1"store"', config.read_text()))
    reader.paste("rotator deliver store")
    assert reader.key_in("store/loaded") == reader.keys["shop"]
    reader.paste(f"{remove.strip()} --yes")
    assert (load(config).targets, load(config).hooks) == ((), ())
    assert reader.stand.works(reader.key_in("store/.env"))


@pytest.mark.slow
def test_two_applications_that_share_a_key_are_separated(reader):
    steps = part("docs/changes.md", "## Separate two applications that share a key", "\n## ")
    remove, deliver, _ = re.findall(r"`(rotator .+?)`", steps)
    add = blocks("applications.md", "Add another application")[0].splitlines()[0]
    reader.paste(f"cp billing/.env shop; rotator add billing/.env --limit 50; {add}")
    reader.paste(f"{remove} --yes")
    (reader.home / "shop/.env").write_text(f"{FIELD}={reader.keys['shop']}\n")
    reader.paste(f"{add}; {deliver}")
    targets = load(reader.home / ".config/rotator/config.toml").targets
    assert {target.name: target.key.limit for target in targets} == {"billing": 50, "shop": None}
    assert reader.key_in("shop/loaded") == reader.keys["shop"]
    assert reader.stand.works(reader.key_in("billing/.env"))


@pytest.mark.slow
def test_the_application_guide_delivers_one_key_to_two_machines(reader):
    (add,) = blocks("applications.md", "Use one key on two machines")
    (reader.home / "web2/shop").mkdir(parents=True)
    reader.paste(f"{add}rotator rotate shop")
    assert reader.key_in("web2/shop/loaded") == reader.key_in("shop/loaded") != reader.keys["shop"]


@pytest.mark.slow
def test_an_application_changes_from_its_own_file_to_the_stores_file(reader):
    (add,) = blocks("applications.md", "Add another application")
    status = reader.paste(f"{add}rotator status shop --all")
    (path,) = re.findall(r"^  store .*?(\S+\.env)", status, re.MULTILINE)
    (reader.home / "shop/.env").write_text("")
    config = reader.home / ".config/rotator/config.toml"
    config.write_text(re.sub(r"(?m)^files = .*|^\[\[hook\]\].*\n(.+\n)+", "", config.read_text()))
    reader.paste(f"rotator rotate shop; rotator status; cp {path} current")
    assert reader.key_in("current") != reader.keys["shop"]
    assert reader.key_in("shop/loaded") == reader.keys["shop"]


@pytest.mark.slow
def test_init_prints_the_lines_that_load_the_stores_file(reader):
    (init,) = blocks("applications.md", "Let an application load the store's file")
    printed = reader.paste(init)
    for loader in ("EnvironmentFile=", "env_file:", "load_dotenv(", "process.loadEnvFile("):
        assert loader in printed
    (line,) = re.findall(r"set -a; .*; set \+a", printed)
    assert reader.paste(f"{line}; printenv {FIELD}").strip() == reader.keys["billing"]


@pytest.mark.full
@pytest.mark.parametrize("command", APPLICATION_COMMANDS)
def test_each_command_in_the_table_of_applications_delivers_a_new_key(reader, command):
    """The applications themselves are stand-ins, which only record that they were called."""
    files = list(takewhile(lambda word: not word.startswith("--"), shlex.split(command)[2:]))
    directory = reader.home / "billing"
    for name in files:
        (directory / name).write_text(f'"{reader.keys["billing"]}"\n')
    reader.paste(f"cd billing; {command}; rotator rotate --all")
    keys = {reader.key_in(f"billing/{name}") for name in files} or {reader.key_in("pushed")}
    (key,) = keys - {reader.keys["billing"]}
    assert reader.stand.works(key)
    assert (directory / "loaded").exists() == ("--restart" in command)
