"""The repair of a secret that has lost its key never costs the secret its other fields."""

import json
from datetime import timedelta

import pytest

from rotator.sandbox.faults import Fault, FaultKind
from tests.support.notifications import configure_lists
from tests.support.scenarios.customers import GROUP
from tests.support.stand import FIELD, QUICK
from tests.support.tables import cases

PATH = "apps/billing-api"
PASSWORD = {"DB_PASSWORD": "example"}


class Application:
    """A target whose hook, if it has one, leaves a file."""

    def __init__(self, stand, pager, hook="", fields=PASSWORD, wrap=str):
        self.stand = stand
        self.vault = stand.sandbox.vault
        self.mark = stand.folder / "restarted"
        hook = hook and f'[[hook]]\non = "published"\ntargets = ["billing-api"]\n{hook}\n'
        notify = f"[notify]\n{configure_lists(stand.folder, to=pager)}"
        stand.write(policy=QUICK, more=notify + hook.replace("MARK", str(self.mark)))
        self.key = stand.make_key()
        self.fields = {FIELD: wrap(self.key), **fields}
        self.version = self.vault.write(PATH, self.fields)["version"]
        assert self.run() == 0

    def run(self):
        self.stand.times.advance(timedelta(minutes=1))
        return self.stand.call("run", "--once").exit_code

    def count_keys(self):
        return len(self.stand.issued())

    def undelete(self):
        self.vault.secrets[PATH][self.version].deletion_time = ""


RESTART = 'call = ["touch", "MARK"]'
PUSH = 'call = ["sh", "-c", "cat > MARK"]\npush = true'

pytestmark = pytest.mark.usefixtures("advance_clock")


def as_json(key):
    return json.dumps({"key": key, **PASSWORD})


@cases(
    "options",
    {
        "another field": {"hook": RESTART},
        "even without a hook": {},
        "text around the key": {"fields": {}, "wrap": as_json},
    },
)
def test_a_deleted_secret_waits_for_its_undelete(stand, pager, options):
    app = Application(stand, pager, **options)
    app.vault.delete(PATH)
    advice = f"vault kv undelete -versions=1 secret/{PATH}"
    assert advice in stand.call("status", "billing-api").stdout
    assert [app.run() for _ in range(3)] == [3, 3, 3]
    pages = [headline for kind, headline in pager.take() if kind == "failure"]
    assert pages == ["billing-api: no usable key (withdrawn)"]
    assert advice in stand.call("status", "billing-api").stdout
    assert (app.count_keys(), app.mark.exists()) == (1, False)

    app.undelete()
    assert app.run() == 0
    assert app.vault.read(PATH)["data"] == app.fields
    assert [key["disabled"] for key in stand.issued().values()] == [False]


@pytest.mark.parametrize("command", ["check", "plan", "rollback billing-api"])
def test_each_command_advises_the_undelete(stand, pager, command):
    app = Application(stand, pager)
    app.vault.delete(PATH)
    app.run()
    output = stand.call(*command.split()).output
    assert "vault kv undelete" in output
    assert "If it was destroyed, write the secret again." in output
    assert "does not exist yet" not in output


@pytest.mark.parametrize("command", ["check billing-api", "status", "status billing-api", "plan"])
def test_no_command_reports_an_outage_after_the_undelete(stand, pager, command):
    app = Application(stand, pager, RESTART)
    app.vault.delete(PATH)
    app.run()
    app.undelete()
    result = stand.call(*command.split())
    output = " ".join(result.output.split())
    for phrase in ("spent its limit", "no usable key", "is empty", "rotator rotate", "kv rollback"):
        assert phrase not in output
    assert result.exit_code == 0, output
    assert ("has not recorded yet" in output) is command.startswith("check")


def test_status_needs_no_permission_to_read_an_emptied_secret(stand, pager):
    app = Application(stand, pager, RESTART)
    app.vault.write(PATH, {})
    app.run()
    path = f"*/data/{PATH}"
    stand.sandbox.faults.add(Fault(kind=FaultKind.ERROR, status=403, path=path, count=None))
    assert "Restore the fields" in stand.call("status", "billing-api").stdout


def test_a_deleted_version_that_rotator_never_read_waits(stand, pager):
    app = Application(stand, pager, fields={})
    app.vault.write(PATH, app.fields | PASSWORD)
    app.vault.delete(PATH)
    assert (app.run(), app.count_keys()) == (3, 1)
    assert any("may have other fields" in message["body"] for message in pager.messages)


def test_a_field_that_is_added_later_is_protected(stand, pager):
    app = Application(stand, pager, fields={})
    app.vault.write(PATH, app.fields | PASSWORD)
    app.run()
    app.vault.secrets.pop(PATH)
    stand.path.write_text(f'{stand.path.read_text()}[[hook]]\non = "published"\ncall = ["true"]\n')
    assert (app.run(), app.count_keys()) == (3, 1)


def put(fields):
    return lambda vault: vault.write(PATH, fields)


def delete(vault):
    vault.delete(PATH)


def purge(vault):
    vault.secrets.pop(PATH)


def destroy(vault):
    vault.destroy(PATH, [1])


def put_without_history(vault):
    vault.write(PATH, {"FEATURE": "on"})
    destroy(vault)


@cases(
    "damage, cause",
    {
        "put": (put({"FEATURE": "on"}), "also lost DB_PASSWORD"),
        "put of empty values": (put({FIELD: "", "DB_PASSWORD": ""}), "also lost DB_PASSWORD"),
        "put without an earlier version": (put_without_history, "may have lost other fields"),
        "metadata delete": (purge, "may have lost other fields"),
        "destroy": (destroy, "may have lost other fields"),
    },
)
def test_no_hook_restarts_an_application_without_its_other_fields(stand, pager, damage, cause):
    app = Application(stand, pager, RESTART)
    damage(app.vault)
    assert [app.run() for _ in range(4)] == [3] * 4
    assert sum(cause in message["body"] for message in pager.messages) == 1
    has_version = cause.startswith("also lost")
    assert any("vault kv rollback" in message["body"] for message in pager.messages) is has_version
    status = stand.call("status", "billing-api").stdout
    assert "Restore the fields" in status
    assert ("vault kv rollback" in status) is (damage not in (purge, destroy))
    stand.call("rotate", "--all", "--yes")
    assert [key["disabled"] for key in stand.issued().values()] == [False]
    assert not app.mark.exists()

    app.vault.write(PATH, app.fields)
    assert app.run() == 0


def test_the_repair_follows_once_the_other_fields_are_back(stand, pager):
    app = Application(stand, pager, RESTART)
    for fields, keys in (({}, 1), ({"FEATURE": "on"}, 1), (PASSWORD, 2)):
        app.vault.write(PATH, fields)
        app.run()
        assert app.count_keys() == keys
    assert app.mark.exists()


@cases(
    "options, damage",
    {
        "a deleted secret had only the key": ({"hook": RESTART, "fields": {}}, delete),
        "or an empty field too": ({"fields": {"UNUSED": ""}}, delete),
        "or a line break after the key": ({"fields": {}, "wrap": "{}\n".format}, delete),
        "a purged secret had only the key": ({"hook": RESTART, "fields": {}}, purge),
        "put has kept the other fields": ({"hook": RESTART}, put({"DB_PASSWORD": "changed"})),
        "no hook restarts the application": ({}, put({"FEATURE": "on"})),
        "a push restarts nothing": ({"hook": PUSH}, put({"FEATURE": "on"})),
    },
)
def test_a_repair_that_costs_no_field_does_not_wait(stand, pager, options, damage):
    app = Application(stand, pager, **options)
    damage(app.vault)
    app.run()
    assert not stand.issued()[stand.served()]["disabled"]
    assert stand.value() != app.key


@pytest.mark.parametrize("fields", [{}, PASSWORD])
def test_the_incident_says_whether_the_deleted_version_had_only_keys(stand, pager, fields):
    app = Application(stand, pager, fields=fields)
    app.vault.delete(PATH)
    stand.call("rotate", "billing-api")
    output = " ".join(stand.call("status", "billing-api").output.split())
    assert ("had only keys" in output) is not bool(fields)
    assert ("other fields are missing" in output) is bool(fields)


def test_a_first_key_does_not_wait_for_other_fields(stand):
    stand.write(more='[[hook]]\non = "published"\ncall = ["true"]\n')
    stand.sandbox.vault.write(PATH, PASSWORD)
    assert (stand.call("run", "--once").exit_code, len(stand.issued())) == (0, 1)


def test_a_leak_response_compares_no_earlier_versions(stand, pager):
    app = Application(stand, pager, RESTART)
    for _ in range(8):
        app.vault.write(PATH, {})
    app.run()
    reads = []
    for command in ("run --once", "rotate billing-api --compromised --yes"):
        stand.sandbox.calls.reset()
        stand.call(*command.split())
        reads.append(stand.sandbox.calls.count("vault", "GET", f"*/data/{PATH}"))
    assert reads[1] < 8 < reads[0]


@pytest.mark.parametrize("hook", ["", RESTART])
def test_a_changed_secret_that_still_has_its_key_costs_no_read_for_a_hook(stand, pager, hook):
    app = Application(stand, pager, hook)
    app.vault.write(PATH, app.fields | {"FEATURE": "on"})
    stand.sandbox.calls.reset()
    assert app.run() == 0
    assert stand.sandbox.calls.count("vault", "GET", f"*/data/{PATH}") == 2


def test_a_secret_that_rotator_created_heals_without_an_additional_write(stand):
    stand.call("run", "--once")
    intents = (event for event in stand.events() if event["phase"] == "intent")
    changes = [event.get("change") for event in intents if event["target"] == "billing-api"]
    assert list(filter(None, changes)) == ["create", "claim", "promote"]
    stand.sandbox.vault.delete(PATH)
    stand.call("run", "--once")
    assert len(stand.issued()) == 2


def test_a_version_that_vault_has_expired_is_written_again(stand, pager):
    stand.sandbox.vault.delete_version_after[PATH] = timedelta(hours=1)
    app = Application(stand, pager, RESTART)
    stand.times.advance(timedelta(hours=2))
    app.run()
    assert stand.value() != app.key


@pytest.mark.parametrize("damage", ["delete", "put"])
def test_a_customers_secret_is_written_again(stand, damage):
    stand.write([], more=f'{GROUP}\n[[hook]]\non = "published"\ncall = ["true"]\n')
    assert stand.call("customer", "add", "acme").exit_code == 0
    vault = stand.sandbox.vault
    vault.write("keys/acme", vault.read("keys/acme")["data"] | PASSWORD)
    if damage == "delete":
        vault.delete("keys/acme")
    else:
        vault.write("keys/acme", {})
    stand.call("run", "--once")
    assert list(vault.read("keys/acme")["data"]) == [FIELD]


@pytest.mark.parametrize("damage", [delete, put({})], ids=["delete", "put"])
@pytest.mark.parametrize("command", ["rotate billing-api", "leaked --yes"])
def test_a_request_for_the_target_does_not_wait(stand, pager, command, damage):
    app = Application(stand, pager, RESTART)
    damage(app.vault)
    app.run()
    stand.run(*command.split(), given=app.key)
    assert not stand.issued()[stand.served()]["disabled"]
    assert app.mark.exists()
