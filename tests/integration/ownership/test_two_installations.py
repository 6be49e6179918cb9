"""No write of a copy reaches the original's keys, except for a leak and a `keys` command."""

import re
import shlex
import shutil
from copy import deepcopy
from datetime import timedelta
from unittest.mock import patch

import pytest

from rotator.adapters.clock import SystemClock
from rotator.sandbox.openrouter import key_hash
from rotator.sandbox.server import Sandbox
from tests.support.scenarios.customers import GROUP
from tests.support.stand import FIELD, QUICK

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("fixed_date")]

NAMES = ("marked", "unmarked")
"""The applications, whose first keys came from rotator and from the console."""

CUSTOMERS = ("customers/marked", "customers/unmarked")
RULE = '\n[unmanaged_keys]\nlimit = 1\nover_limit = "disable"\n'


class Copy:
    """Staging, which has copied production's secrets, and possibly its state."""

    def __init__(self, production, sandbox, *, has_state):
        self.production = production
        self.account = production.sandbox.account
        group = GROUP.replace("secret/keys/", "secret/apps/customers/")
        production.write(NAMES, QUICK, more=group)
        text = production.path.read_text()
        production.path.write_text(text.replace('"marked"\n', '"marked"\nkey = { limit = 100 }\n'))
        for name in ("unmarked", "customers/unmarked"):
            created = self.account.create_key(
                f"Bearer {production.sandbox.management_key}", {"name": name, "limit": 100}
            )
            production.put(created["key"], name)
        for command in (
            "customer add customers/marked customers/unmarked",
            "run --once",
        ):
            result = production.call(*command.split())
            assert result.exit_code == 0, result.output
        self.keys = {name: production.value(name) for name in (*NAMES, *CUSTOMERS)}
        self.keys["unmanaged"] = production.make_key()
        for key in self.keys.values():
            self.account.spend(key_hash(key), 3)
        production.times.advance(timedelta(hours=1))

        (folder := production.folder / "staging").mkdir()
        self.stand = type(production)(folder, sandbox, production.times)
        self.stand.environment["STAND_MANAGEMENT_KEY"] = production.sandbox.management_key
        self.stand.write(NAMES, QUICK, more=group, openrouter=production.sandbox.openrouter_url)
        self.edit('instance = "test"', 'instance = "staging"')
        self.edit(r"\[(vault|store)\]\n", r'\g<0>copy_of = "test"\n')
        sandbox.vault.secrets = deepcopy(production.sandbox.vault.secrets)
        if hasattr(production, "store"):
            shutil.copytree(production.store, self.stand.store)
        if not has_state:
            self.edit("secret/rotator", "secret/staging")
        production.sandbox.calls.reset()

    def edit(self, pattern, replacement):
        text, count = re.subn(pattern, replacement, self.stand.path.read_text())
        assert count
        self.stand.path.write_text(text)

    def set_keys(self, settings):
        self.edit(r"(?m)^key = .*", f"key = {{ {settings} }}")
        self.edit(f'field = "{FIELD}"\n', rf"\g<0>key = {{ {settings} }}\n")

    def run(self, command, code=0):
        result = self.stand.call(*shlex.split(command))
        assert result.exit_code == code, result.output
        return result.output

    def run_for_each(self, command, code=0, names=NAMES):
        return [
            self.run(command.format(name=name, hash=key_hash(self.keys[name])), code)
            for name in names
        ]

    def settle(self):
        """Run often enough to disable and delete any old key."""
        for _ in range(4):
            self.stand.times.advance(timedelta(hours=1))
            self.run("run --once")

    def list_written_keys(self):
        """Return the names of production's keys for which OpenRouter has received a write."""
        calls = self.production.sandbox.calls.last()
        written = {call.path.rpartition("/")[2] for call in calls if call.method != "GET"}
        # These requests name their keys in the body.
        events = (
            event for event in self.stand.events() if event["event"] in ("key.attach", "key.detach")
        )
        written.update(event["key_hash"] for event in events)
        return {name for name, key in self.keys.items() if key_hash(key) in written}


@pytest.fixture(params=["Vault with state", "Vault without state", "embedded store"])
def copy(request, monkeypatch):
    production = request.getfixturevalue("embedded" if "embedded" in request.param else "stand")
    monkeypatch.setattr(SystemClock, "now", lambda _: production.times())
    with Sandbox(now=production.times) as sandbox:
        yield Copy(production, sandbox, has_state="without" not in request.param)


def configured_limit_and_guardrail(copy):
    copy.set_keys(f'limit = 5, guardrail = "{copy.account.add_guardrail()}"')
    copy.settle()
    assert "because the key belongs to another installation" in copy.run("status")
    copy.run("check")


def over_limit(copy):
    copy.set_keys('limit = 5, over_limit = "disable"')
    copy.run("run --once")
    for key in copy.keys.values():
        copy.account.spend(key_hash(key), 3)
    copy.settle()


def lifetime_limit_and_removal(copy):
    for output in copy.run_for_each("add --name {name} --limit 5/never --yes"):
        assert "because the key belongs to another installation" in output
    copy.run("run --once")
    copy.run_for_each("remove {name} --yes")


def no_limit(copy):
    for output in copy.run_for_each("add --name {name} --limit none --yes", 1):
        assert "another installation" in output


def retirement_rollback_and_put_back(copy):
    for command in ("adopt {name}", "rotate {name}", "retire {name}"):
        assert all("stays enabled" in output for output in copy.run_for_each(command))
    copy.run_for_each("rollback {name}", 1)
    assert all(
        "stays enabled" in output for output in copy.run_for_each("rotate {name} --compromised")
    )
    for name in NAMES:
        copy.stand.put(copy.keys[name], name)
    assert "keeps its own limit" in copy.run("run --once")
    assert "stays enabled" in copy.run("run --once --force")
    copy.settle()


def suspension_and_end(copy):
    for verb in ("suspend", "end"):
        for output in copy.run_for_each(f"customer {verb} {{name}} --yes", names=CUSTOMERS):
            assert "stays enabled" in output
            assert "all its keys are disabled" not in output
    copy.settle()


def revocation(copy):
    copy.run_for_each("remove {name} --revoke --yes")
    copy.settle()


def rule_for_unmanaged_keys(copy):
    copy.run("rotate --all")
    assert "`copy_of`" in copy.run("keys limit --default 1/day --over-limit disable --yes")
    assert copy.stand.document("plan")["unmanaged_changes"] == []
    copy.settle()
    copy.run("status")
    copy.run("check")
    copy.run("uninstall --yes")


def rule_without_copy_of(copy):
    copy.run("rotate --all")
    copy.edit('copy_of = "test"\n', "")
    copy.edit(r"\Z", RULE)
    del copy.keys["unmanaged"]  # Without `copy_of`, only the ledgers' records protect a key.
    copy.account.spend(key_hash(copy.keys["unmarked"]), 100)
    copy.run("run --once")


def replaced_key(copy):
    copy.run("rotate --all")
    copy.run_for_each("add --name ci --push cat --replaces {hash} --yes", 2)
    copy.settle()


def keys_commands(copy):
    copy.run("rotate --all")
    for command in ("keys limit {hash} 1/day --yes", "keys disable {hash} --yes"):
        copy.run_for_each(command, 1, ["marked"])
        copy.run_for_each(command, 0, ["unmarked"])
    copy.account.set_disabled(key_hash(copy.keys["marked"]), disabled=True)
    copy.run_for_each("keys enable {hash}", 1, ["marked"])
    copy.run_for_each("keys enable {hash}", 0, ["unmarked"])


def leak(copy):
    for output in copy.run_for_each("rotate {name} --compromised"):
        assert "replace it there too" in output
    report = "\n".join(copy.keys[name] for name in CUSTOMERS)
    with patch("rotator.cli.commands.leaked.command.read_input", report.encode):
        copy.run("leaked --yes")


WRITTEN_KEYS = {
    configured_limit_and_guardrail: (),
    over_limit: (),
    lifetime_limit_and_removal: (),
    no_limit: (),
    retirement_rollback_and_put_back: (),
    suspension_and_end: (),
    revocation: (),
    rule_for_unmanaged_keys: (),
    rule_without_copy_of: (),
    replaced_key: (),
    keys_commands: ("unmarked",),
    leak: (*NAMES, *CUSTOMERS),
}


@pytest.mark.parametrize("write", WRITTEN_KEYS)
def test_a_copy_changes_no_key_of_the_original_apart_from_the_two_exceptions(copy, write):
    write(copy)
    assert copy.list_written_keys() == set(WRITTEN_KEYS[write])
