"""What operators try first: aliases, customer ids, dry runs, `plan NAME`, `help` and `version`."""

import gzip

import pytest

from rotator.engine.customers import registry
from rotator.sandbox.faults import Fault, FaultKind
from tests.support.command_line import run_cli as run
from tests.support.scenarios.customers import GROUP, patch
from tests.support.stand import Stand


@pytest.mark.parametrize(
    ("words", "same_as"),
    [
        ("help", "--help"),
        ("help rotate billing-api", "rotate --help"),
        ("help customer add", "customer add --help"),
        ("customers --help", "customer --help"),
        ("version", "--version"),
    ],
)
def test_help_and_version_are_also_commands(words, same_as):
    result = run(*words.split())
    assert (result.exit_code, result.output) == (0, run(*same_as.split()).output)


@pytest.mark.parametrize(
    ("words", "advice"),
    [
        ("customer remove acme", "`rotator customer end NAME`"),
        ("reload", "SIGHUP"),
        ("help statsu", 'did you mean "status"?'),
        ("plan billing-api --horizon 3d", "omit the names"),
        ("audit verify --recording", "needs a FILE"),
    ],
)
def test_a_usage_error_says_what_to_run_instead(words, advice):
    result = run(*words.split())
    assert result.exit_code == 2
    assert advice in result.stderr


@pytest.mark.slow
def test_a_customer_id_names_its_target_unless_a_configured_target_has_that_name(stand: Stand):
    stand.write(["search"], more=GROUP)
    stand.call("customer", "add", "acme", "search")
    for command in ("status", "plan", "rotate"):
        names = [row["name"] for row in stand.document(command, "acme", "search")["targets"]]
        assert sorted(names) == ["customers/acme", "search"], command
    assert stand.call("hold", "acme", "--why", "x").stdout.startswith("customers/acme is on hold")
    assert [row["name"] for row in stand.document("spend", "acme")["spending"]] == [
        "customers/acme"
    ]
    assert stand.call("rotate", "nobody").exit_code == 2


def test_a_customer_id_is_not_used_while_a_target_of_that_name_is_invalid(stand: Stand):
    stand.write(["search"], more=GROUP)
    stand.call("customer", "add", "search")
    stand.path.write_text(stand.path.read_text() + 'policy = "missing"\n')
    before = stand.state()
    assert stand.call("rotate", "search").exit_code == 2
    assert stand.state() == before


def test_an_id_in_two_groups_is_ambiguous(stand: Stand):
    team = GROUP.replace("customers", "team").replace("secret/keys", "secret/team-keys")
    stand.write([], more=GROUP + team)
    stand.call("customer", "add", "customers/acme")
    stand.call("customer", "add", "team/acme")
    result = stand.call("rotate", "acme")
    assert result.exit_code == 2
    assert "name customers/acme or team/acme" in result.stderr


@pytest.mark.slow
def test_an_id_names_the_serving_target_of_a_customer_who_moved_between_groups(stand: Stand):
    stand.write([], more=GROUP + GROUP.replace("customers", "team"))
    stand.call("customer", "add", "customers/acme")
    stand.call("customer", "end", "customers/acme")
    stand.call("customer", "add", "team/acme")
    assert [row["name"] for row in stand.document("status", "acme")["targets"]] == ["team/acme"]


def test_an_id_is_found_in_the_list_or_the_roster_without_a_second_load(stand: Stand, monkeypatch):
    stand.write([], more=GROUP)
    stand.call("customer", "add", "unlisted")
    stand.sandbox.vault.write("customers", {"new": {}})
    read, reads = registry.read_customer_list, []
    monkeypatch.setattr(
        registry, "read_customer_list", lambda *args: reads.append(1) or read(*args)
    )
    names = [row["name"] for row in stand.document("status", "unlisted", "new")["targets"]]
    assert (sorted(names), len(reads)) == (["customers/new", "customers/unlisted"], 1)


@pytest.mark.slow
def test_a_dry_run_predicts_the_rotation_and_changes_nothing(stand: Stand):
    stand.write(["billing-api", "held", "foreign"], more=GROUP)
    stand.put("not of this account", "foreign")
    patch(stand, acme={})
    stand.call("run", "--once")
    stand.call("hold", "held", "--why", "freeze")
    before = stand.state(), stand.events()

    everything = stand.call("rotate", "--all", "--dry-run")
    lines = dict(line.split(": ", 1) for line in everything.stdout.splitlines())
    assert everything.exit_code == 3
    assert lines["billing-api"].endswith(f"replacing {stand.served()[:12]}")
    assert lines["customers/acme"].startswith("would write a new key with a limit of $")
    assert lines["held"].startswith("would be skipped")
    assert lines["foreign"].startswith("would not be rotated")
    for words in (["held"], ["foreign", "--overwrite-foreign"], ["billing-api", "--compromised"]):
        (target,) = stand.document("rotate", *words, "--dry-run")["targets"]
        assert target["change"] == "Rotate", words
    stand.sandbox.faults.add(Fault(kind=FaultKind.ERROR, api="openrouter", status=400, count=None))
    unknown = stand.call("rotate", "billing-api", "--dry-run")
    assert unknown.exit_code == 1
    assert "could not be checked" in unknown.stdout
    assert (stand.state(), stand.events()) == before


def test_audit_verify_finds_the_configured_trail_with_its_rotated_files(stand: Stand):
    missing = stand.call("audit", "verify")
    assert missing.exit_code == 2
    assert "there are no audit events" in missing.stderr
    stand.call("run", "--once")
    lines = stand.audit.read_bytes().splitlines(keepends=True)
    rotated = stand.folder / "audit.jsonl.1.gz"
    rotated.write_bytes(gzip.compress(b"".join(lines)))
    stand.audit.unlink()
    stand.call("rotate", "billing-api")
    intact = stand.call("audit", "verify")
    assert intact.exit_code == 0
    assert f"{len(lines) + len(stand.events())} events" in intact.stdout
    rotated.write_bytes(gzip.compress(b"".join([lines[0], *lines[2:]])))
    assert stand.call("audit", "verify").exit_code == 1


def test_audit_verify_says_where_a_trail_on_standard_output_is(stand: Stand):
    stand.write(audit="-")
    error = " ".join(stand.call("audit", "verify").stderr.split())
    assert 'sets audit.path to "-", so the audit trail is in the daemon\'s log' in error


def test_the_first_run_names_the_existing_key_that_it_adopted(stand: Stand):
    stand.put(stand.make_key())
    adopted = f"billing-api: ok, tracking the existing key {stand.served()[:12]}"
    assert adopted in stand.call("run", "--once").stdout
