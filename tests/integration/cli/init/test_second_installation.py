"""A second `rotator init` with one Vault: for another application, or for staging."""

import re
import shlex
from datetime import timedelta

import pytest

from rotator.config import load
from tests.integration.cli.init.newcomer import Newcomer
from tests.support.scenarios.existing_keys import hash_of

pytestmark = pytest.mark.usefixtures("fixed_date", "advance_clock")

MAIN = ("main", "secret/rotator")
STAGING = ("staging", "secret/rotator-staging")

GROUP = """
[[group]]
name = "clients"
members = "secret/lists/clients"
secret = "secret/keys/{member}/llm"
policy = "standard"
key = { limit = 5.0, limit_reset = "monthly" }
"""


def flatten(result):
    return " ".join(result.output.split())


def enter(stand, name, *, shares_home=True):
    """Return a user in a new directory. Another home has no default configuration."""
    folder = stand.folder / name
    folder.mkdir()
    user = Newcomer(folder, stand.sandbox)
    home = stand.folder if shares_home else folder
    user.environment |= {"HOME": str(home), "XDG_CONFIG_HOME": None}
    return user


def prepare(stand, name, **options):
    """Return a user in a new directory, whose path in Vault has a secret `billing`."""
    user = enter(stand, name, **options)
    stand.sandbox.vault.write(f"{name}/billing", {"KEY": user.make_key(name)})
    return user


def init(user, *words, **environment):
    """Run `init`, and return the instance and the state that it has chosen."""
    result = user.call(*words, "--yes", **environment)
    assert result.exit_code == 0, result.output
    config = load(user.file)
    return config.instance, config.vault.state


def run(user, *words):
    result = user.rotator(*(words or ("run", "--once")))
    assert result.exit_code == 0, result.output


def edit(user, old, new):
    assert old in user.file.read_text()
    user.file.write_text(user.file.read_text().replace(old, new))


def read_key(stand, name):
    return stand.sandbox.vault.read(f"{name}/billing")["data"]["KEY"]


@pytest.mark.parametrize("has_run", [True, False])
def test_production_and_staging_both_rotate_without_an_edit(stand, has_run):
    users = {name: prepare(stand, name) for name in ("prod", "staging")}
    first_keys = {name: read_key(stand, name) for name in users}
    assert "separate installation" not in flatten(users["prod"].call("secret/prod", "--yes"))
    if has_run:
        run(users["prod"])
    output = flatten(users["staging"].call("secret/staging", "--yes"))
    assert (
        "a separate installation, with the instance staging and the state secret/rotator-staging"
        in output
    )
    for _ in range(6):
        for name, user in users.items():
            run(user)
            stand.sandbox.account.spend(hash_of(read_key(stand, name)), 0.01)
        stand.times.shift += timedelta(days=9)
    working = {key_hash for key_hash, key in stand.issued().items() if not key["disabled"]}
    assert working == {hash_of(read_key(stand, name)) for name in users}
    assert working.isdisjoint(map(hash_of, first_keys.values()))


def test_three_installations_differ_before_any_has_run(stand):
    chosen = [init(prepare(stand, name), f"secret/{name}") for name in ("prod", "staging", "dev")]
    assert chosen == [MAIN, STAGING, ("dev", "secret/rotator-dev")]
    assert init(enter(stand, "again"), "secret/staging") == STAGING


def test_another_user_finds_each_installation_that_has_run_but_created_no_key(stand):
    for name, expected in {"prod": MAIN, "staging": STAGING}.items():
        user = prepare(stand, name, shares_home=False)
        assert init(user, f"secret/{name}") == expected
        run(user)
    assert init(enter(stand, "a", shares_home=False), "secret/prod/billing") == MAIN
    assert init(enter(stand, "b", shares_home=False), "secret/staging/billing") == STAGING


@pytest.mark.parametrize("has_run", [True, False])
@pytest.mark.parametrize("paths", ["", "secret", "secret/prod", "secret/prod/billing"])
def test_a_search_that_includes_an_installation_s_secret_continues_it(stand, paths, has_run):
    prod = prepare(stand, "prod")
    init(prod, "secret/prod")
    edit(prod, '"main"', '"live"')
    edit(prod, '"secret/rotator"', '"secret/own"')
    if has_run:
        run(prod)
    stand.sandbox.vault.write("prod/billing", {"KEY": "no key to find"})
    assert init(enter(stand, "again"), *paths.split()) == ("live", "secret/own")


def test_a_folder_whose_name_only_begins_alike_is_separate(stand):
    init(prepare(stand, "prod-eu"), "secret/prod-eu")
    assert init(prepare(stand, "prod"), "secret/prod") == ("prod", "secret/rotator-prod")


def test_a_first_key_in_an_installation_s_secret_continues_it(stand):
    init(enter(stand, "first"))
    stand.sandbox.vault.add_policy("blind", {"secret/data/*": {"create", "read", "update"}})
    token = stand.sandbox.vault.add_token(("blind",))
    assert init(enter(stand, "again"), VAULT_TOKEN=token) == MAIN


def test_the_configuration_that_the_variable_names_is_known_too(stand):
    prod = prepare(stand, "prod", shares_home=False)
    init(prod, "secret/prod")
    staging = prepare(stand, "staging")
    assert init(staging, "secret/staging", ROTATOR_CONFIG=str(prod.file)) == STAGING


@pytest.mark.parametrize("path", ["staging", "main"])
def test_a_second_installation_is_never_main_whose_policy_the_first_may_use(stand, path):
    prod = prepare(stand, "prod")
    init(prod, "secret/prod")
    edit(prod, '"main"', '"staging"')
    assert init(prepare(stand, path), f"secret/{path}") == (f"{path}-2", f"secret/rotator-{path}-2")


@pytest.mark.parametrize(("is_same_provider", "expected"), [(True, "prod"), (False, "main")])
def test_the_same_path_in_another_vault_is_another_secret(stand, is_same_provider, expected):
    other = prepare(stand, "prod")
    init(other, "secret/prod")
    edit(other, stand.sandbox.vault_url, "http://127.0.0.1:1")
    edit(other, '"secret/rotator"', '"secret/own"')
    if not is_same_provider:
        edit(other, stand.sandbox.openrouter_url, "http://127.0.0.1:1/api/v1")
    instance, state = init(enter(stand, "here"), "secret/prod")
    assert instance == expected
    assert state != "secret/own"


def test_a_copy_of_production_s_key_does_not_make_staging_share_its_state(stand):
    prod = prepare(stand, "prod")
    init(prod, "secret/prod")
    run(prod, "rotate", "billing")
    stand.sandbox.vault.write("staging/billing", {"KEY": read_key(stand, "prod")})
    assert init(enter(stand, "staging"), "secret/staging") == STAGING


def test_without_a_path_a_token_that_sees_only_staging_gets_a_separate_installation(stand):
    init(prepare(stand, "prod"), "secret/prod")
    capabilities = {
        "secret/metadata/*": {"list"},
        "secret/data/staging/*": {"read", "update"},
        "secret/data/rotator-staging-billing/*": {"create", "read", "update"},
    }
    stand.sandbox.vault.add_policy("staging", capabilities)
    token = stand.sandbox.vault.add_token(("staging",))
    assert init(prepare(stand, "staging"), VAULT_TOKEN=token) == (
        "staging-billing",
        "secret/rotator-staging-billing",
    )


def test_a_token_that_may_not_list_ledgers_recognizes_an_installation_by_its_key(stand):
    prod = prepare(stand, "prod", shares_home=False)
    init(prod, "secret/prod")
    run(prod, "rotate", "billing")
    capabilities = {"secret/data/*": {"create", "read", "update"}}
    stand.sandbox.vault.add_policy("no-list", capabilities)
    token = stand.sandbox.vault.add_token(("no-list",))
    assert init(enter(stand, "again"), "secret/prod/billing", VAULT_TOKEN=token) == MAIN
    staging = prepare(stand, "staging", shares_home=False)
    assert init(staging, "secret/staging/billing", VAULT_TOKEN=token)[0] == "staging-billing"


def test_a_search_of_both_installations_leaves_the_other_one_its_secrets(stand):
    for name in ("prod", "staging"):
        user = prepare(stand, name)
        init(user, f"secret/{name}")
        run(user)
    run(user, "rotate", "billing")
    user = enter(stand, "all")
    output = flatten(user.call())
    assert "No target for secret/prod/billing, which the instance main manages." in output
    assert "More rotator state is at secret/rotator;" in output
    config = load(user.file)
    assert config.instance == "staging"
    assert [target.secret.path for target in config.targets] == ["secret/staging/billing"]


@pytest.mark.parametrize("path", ["secret/lists", "secret/keys", "secret/keys/acme"])
def test_the_secrets_of_a_group_belong_to_its_installation(stand, path):
    prod = prepare(stand, "prod", shares_home=False)
    init(prod, "secret/prod")
    prod.file.write_text(prod.file.read_text() + GROUP)
    run(prod, "customer", "add", "acme")
    assert init(enter(stand, "again"), path) == MAIN


@pytest.mark.parametrize("has_run", [True, False])
def test_monitoring_gets_its_own_instance_and_finds_it_again(stand, has_run):
    prod = prepare(stand, "prod")
    init(prod, "secret/prod")
    if has_run:
        run(prod)
    monitor = enter(stand, "monitor")
    assert init(monitor, "--monitor") == ("monitor", "secret/rotator-monitor")
    run(monitor)
    assert init(enter(stand, "again"), "--monitor") == ("monitor", "secret/rotator-monitor")


def test_rotation_does_not_share_the_state_of_a_monitor(stand):
    monitor = enter(stand, "monitor", shares_home=False)
    assert init(monitor, "--monitor") == MAIN
    run(monitor)
    assert init(prepare(stand, "staging"), "secret/staging") == STAGING


def test_a_deleted_configuration_that_never_ran_leaves_its_name_free(stand):
    user = prepare(stand, "prod")
    init(user, "secret/prod")
    user.file.unlink()
    assert init(user, "secret/prod") == MAIN


def test_an_existing_file_is_extended_with_the_advised_command(stand):
    user = prepare(stand, "prod")
    user.call("secret/prod", "--yes")
    stand.sandbox.vault.write("apps/shop", {"KEY": user.make_key()})
    (command,) = re.findall(r"run `rotator (add [^`]+)`", flatten(user.call()))
    assert user.rotator(*shlex.split(command.replace("NAME", "shop")), "--yes").exit_code == 0
    assert "secret/apps/shop" in user.file.read_text()
