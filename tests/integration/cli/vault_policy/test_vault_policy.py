"""``vault-policy`` prints a policy that is sufficient and minimal, checked with a real Vault."""

import json
import re
import uuid
from collections.abc import Callable, Iterator
from dataclasses import dataclass

import hvac
import hvac.exceptions
import pytest

from rotator.adapters.vault import VaultClient, VaultLedgerStore, VaultSettings
from rotator.adapters.vault.login import TokenLogin
from rotator.core.keys.installation import INSTALLATION_DOCUMENT as INSTALLATION
from rotator.engine.storage.usage_reports import read_period_usage
from rotator.errors import ServiceError
from rotator.ports import Clock
from rotator.secret import Secret
from tests.support.clock import ManualClock
from tests.support.servers.vault_server import VaultServer
from tests.support.stand import CALM, QUICK, Stand, eventually

LINE = re.compile(r'^path "(.+)" \{ capabilities = \[(.+)\] \}$', re.MULTILINE)

Policy = dict[str, set[str]]


@dataclass(frozen=True, slots=True)
class RealVaultStand:
    """A stand that uses a real Vault, under a path that is unique to the test.

    Attributes:
        stand: the stand.
        address: Vault's address.
        admin: a client with the root token.
        prefix: a path prefix that no other test uses.
        mount: the KV engine that contains all of the test's secrets.
    """

    stand: Stand
    address: str
    admin: hvac.Client
    prefix: str
    mount: str

    def begin(self, part: str, policy: str = CALM) -> str:
        """Point the configuration at an unused Vault path, and return that path."""
        location = f"{self.mount}/{self.prefix}/{part}"
        key = f'{{ vault = "{location}/root#key" }}'
        text = self.stand.write(policy=policy, vault=self.address, management_key=key).read_text()
        text = text.replace('"secret/rotator"', f'"{location}/state"')
        self.stand.path.write_text(text.replace('"secret/apps/', f'"{location}/apps/'))
        self.admin.secrets.kv.v2.create_or_update_secret(
            f"{self.prefix}/{part}/root",
            {"key": self.stand.sandbox.management_key},
            mount_point=self.mount,
        )
        return location

    def printed(self, *words: str) -> str:
        """Return the output of `vault-policy`."""
        result = self.stand.call("vault-policy", *words)
        assert result.exit_code == 0, result.output
        return result.stdout

    def allow(self, policy: str) -> str:
        """Give the stand a token that has only this policy, and return it."""
        self.admin.sys.create_or_update_policy(self.prefix, policy)
        response = self.admin.auth.token.create(
            policies=[self.prefix], no_default_policy=True, ttl="1h", renewable=True
        )
        token: str = response["auth"]["client_token"]
        self.stand.environment["STAND_VAULT_TOKEN"] = token
        return token


@pytest.fixture
def vault_stand(stand: Stand, real_vault: VaultServer) -> Iterator[RealVaultStand]:
    admin = hvac.Client(url=real_vault.address, token=real_vault.root_token)
    yield RealVaultStand(stand, real_vault.address, admin, uuid.uuid4().hex, "secret")
    admin.adapter.close()


def parse_capabilities(policy: str) -> Policy:
    return {path: set(re.findall(r'"(\w+)"', rest)) for path, rest in LINE.findall(policy)}


def as_text(policy: Policy) -> str:
    return json.dumps({"path": {p: {"capabilities": sorted(c)} for p, c in policy.items()}})


def without_one(policy: Policy) -> Iterator[tuple[str, Policy]]:
    """Yield each policy that results from removing one capability from `policy`."""
    for path, capabilities in policy.items():
        for capability in sorted(capabilities):
            less = {**policy, path: capabilities - {capability}}
            if not less[path]:
                del less[path]
            yield f"{capability} on {path}", less


ALL_COMMANDS = (
    ("check",),
    ("run", "--once"),
    ("rotate", "billing-api"),
    ("hold", "billing-api", "--why", "lunch"),
    ("status",),
    ("plan",),
    ("release", "billing-api"),
    ("rollback", "billing-api"),
    ("rotate", "billing-api", "--compromised"),
    ("retire", "billing-api"),
    ("adopt", "billing-api"),
    ("check",),
)


def test_a_token_with_only_the_printed_policy_can_do_everything(
    vault_stand: RealVaultStand,
) -> None:
    vault_stand.begin("all")
    vault_stand.allow(vault_stand.printed())
    for words in ALL_COMMANDS:
        result = vault_stand.stand.call(*words)
        assert result.exit_code == 0, (words, result.output)
    assert "may not look up" not in vault_stand.stand.call("check").output


def documents(
    vault_stand: RealVaultStand, location: str, token: str, clock: Clock
) -> tuple[VaultLedgerStore, VaultClient]:
    client = VaultClient(
        VaultSettings(vault_stand.address), TokenLogin(lambda: Secret(token)), clock
    )
    return VaultLedgerStore(client, f"{location}/state"), client


def works(vault_stand: RealVaultStand, location: str, token: str) -> bool:
    """Return whether every operation that needs a capability works on a new installation."""
    for words in (("run", "--once"), ("rotate", "billing-api"), ("status",), ("check",)):
        result = vault_stand.stand.call(*words)
        if result.exit_code != 0 or (words == ("check",) and "may not look up" in result.output):
            return False
    clock = ManualClock()
    ledgers, client = documents(vault_stand, location, token, clock)
    try:
        ledgers.read(INSTALLATION)
        ledgers.names("targets/")
        ledgers.read("targets/removed")
        for passed in (61, 3000):  # looks up the token's TTL, and then renews the token
            clock.seconds += passed
            client.stay_logged_in()
    except ServiceError:
        return False
    finally:
        client.close()
    facts = vault_stand.admin.auth.token.lookup(token)["data"]
    return facts.get("last_renewal_time") is not None


@pytest.mark.slow
def test_each_capability_in_the_printed_policy_is_needed(vault_stand: RealVaultStand) -> None:
    location = vault_stand.begin("whole")
    whole = parse_capabilities(vault_stand.printed())
    assert works(vault_stand, location, vault_stand.allow(as_text(whole)))
    unneeded = []
    for number, _ in enumerate(without_one(whole)):
        location = vault_stand.begin(f"less-{number}")
        permission, policy = list(without_one(parse_capabilities(vault_stand.printed())))[number]
        if works(vault_stand, location, vault_stand.allow(as_text(policy))):
            unneeded.append(permission)
    assert unneeded == []


FOREIGN: dict[str, Callable[[hvac.Client, str], object]] = {
    "delete the secret": lambda v, p: v.delete(f"secret/data/{p}/apps/billing-api"),
    "delete all versions": lambda v, p: v.delete(f"secret/metadata/{p}/apps/billing-api"),
    "delete old versions": lambda v, p: v.write_data(
        f"secret/delete/{p}/apps/billing-api", data={"versions": [1]}
    ),
    "destroy old versions": lambda v, p: v.write_data(
        f"secret/destroy/{p}/apps/billing-api", data={"versions": [1]}
    ),
    "change the secret's settings": lambda v, p: v.write_data(
        f"secret/metadata/{p}/apps/billing-api", data={"max_versions": 1}
    ),
    "list the secrets": lambda v, p: v.list(f"secret/metadata/{p}/apps"),
    "read a sibling": lambda v, p: v.read(f"secret/data/{p}/apps/billing-api2"),
    "read what lies below": lambda v, p: v.read(f"secret/data/{p}/apps/billing-api/more"),
    "write a sibling": lambda v, p: v.write_data(
        f"secret/data/{p}/apps/other", data={"data": {"a": "b"}}
    ),
    "write the management key": lambda v, p: v.write_data(
        f"secret/data/{p}/root", data={"data": {"key": "b"}}
    ),
    "delete the ledger": lambda v, p: v.delete(f"secret/data/{p}/state/targets/billing-api"),
    "write another target's ledger": lambda v, p: v.write_data(
        f"secret/data/{p}/state/targets/other", data={"data": {"a": "b"}}
    ),
    "delete the installation": lambda v, p: v.delete(f"secret/data/{p}/state/installation"),
    "read the engine's settings": lambda v, _: v.read("secret/config"),
    "list the engines": lambda v, _: v.sys.list_mounted_secrets_engines(),
    "list the policies": lambda v, _: v.sys.list_policies(),
    "list the login methods": lambda v, _: v.sys.list_auth_methods(),
    "make a token": lambda v, _: v.auth.token.create(),
    "list the tokens": lambda v, _: v.auth.token.list_accessors(),
    "seal": lambda v, _: v.sys.seal(),
    "list the audit devices": lambda v, _: v.sys.list_enabled_audit_devices(),
}


def test_the_printed_policy_denies_operations_that_rotator_does_not_need(
    vault_stand: RealVaultStand,
) -> None:
    location = vault_stand.begin("refused")
    token = vault_stand.allow(vault_stand.printed())
    assert vault_stand.stand.call("run", "--once").exit_code == 0
    client = hvac.Client(url=vault_stand.address, token=token)
    path = location.removeprefix("secret/")
    allowed = []
    for description, operation in FOREIGN.items():
        try:
            operation(client, path)
        except hvac.exceptions.Forbidden:
            continue
        allowed.append(description)
    client.adapter.close()
    assert allowed == []


@pytest.mark.slow
def test_the_read_only_policy_is_minimal_and_cannot_read_values(
    vault_stand: RealVaultStand,
) -> None:
    location = vault_stand.begin("looking", QUICK)
    vault_stand.allow(vault_stand.printed())
    # If an old key is about to be retired, `plan` looks it up at OpenRouter.
    for words in (("run", "--once"), ("rotate", "billing-api")):
        assert vault_stand.stand.call(*words).exit_code == 0
    eventually(lambda: "in 1s" not in vault_stand.stand.call("plan").output, "the grace is over")
    whole = parse_capabilities(vault_stand.printed("--read-only"))

    def can_inspect(policy: Policy) -> bool:
        token = vault_stand.allow(as_text(policy))
        results = [vault_stand.stand.call(word) for word in ("status", "plan")]
        succeeded = all(
            result.exit_code == 0 and "vault-policy" not in result.output for result in results
        )
        ledgers, client = documents(vault_stand, location, token, ManualClock())
        try:
            ledgers.read(INSTALLATION)
            ledgers.names("targets/")
            ledgers.read("targets/removed")
            read_period_usage(ledgers, "2026-12")
        except ServiceError:
            return False
        finally:
            client.close()
        return succeeded

    assert can_inspect(whole)
    # The rule for all ledgers covers this one, whose path scripts may still expect in the JSON.
    redundant = f"read on {location}/state/targets/billing-api".replace("secret/", "secret/data/")
    assert [name for name, less in without_one(whole) if can_inspect(less)] == [redundant]
    assert set.union(*whole.values()) == {"list", "read"}
    vault_stand.allow(as_text(whole))
    assert vault_stand.stand.call("rotate", "billing-api").exit_code == 1
    token_client = hvac.Client(
        url=vault_stand.address, token=vault_stand.stand.environment["STAND_VAULT_TOKEN"]
    )
    with pytest.raises(hvac.exceptions.Forbidden):
        token_client.read(f"{location}/apps/billing-api".replace("secret/", "secret/data/", 1))
    token_client.adapter.close()


def ready(admin: hvac.Client, mount: str) -> bool:
    try:
        admin.read(f"{mount}/config")
    except hvac.exceptions.InvalidRequest:
        return False
    return True


@pytest.mark.slow
def test_the_json_policy_works_with_a_mount_that_contains_a_slash(
    vault_stand: RealVaultStand,
) -> None:
    deep = RealVaultStand(
        vault_stand.stand,
        vault_stand.address,
        vault_stand.admin,
        vault_stand.prefix,
        f"team/{vault_stand.prefix}",
    )
    vault_stand.admin.sys.enable_secrets_engine("kv", path=deep.mount, options={"version": "2"})
    eventually(
        lambda: ready(vault_stand.admin, deep.mount), "the new engine is upgraded to version 2"
    )
    deep.begin("deep")
    text = deep.printed("--json", "--mount", deep.mount)
    assert parse_capabilities(deep.printed("--mount", f"/{deep.mount}/")) == {
        path: set(rule["capabilities"]) for path, rule in json.loads(text)["path"].items()
    }
    deep.allow(text)
    for words in ALL_COMMANDS:
        result = vault_stand.stand.call(*words)
        assert result.exit_code == 0, (words, result.output)
    vault_stand.admin.sys.disable_secrets_engine(deep.mount)


# --- what is printed -----------------------------------------------------------------------------


def test_a_prefix_covers_future_targets_in_its_folder_and_nothing_beside_it(
    vault_stand: RealVaultStand,
) -> None:
    location = vault_stand.begin("prefix")
    folder = location.removeprefix("secret/")

    def list_granted(*options: str) -> list[set[str]]:
        token = vault_stand.allow(vault_stand.printed(*options))
        paths = ["apps/eu/shop", "jobs/bot", "state/targets/shop", "apps-old/shop"]
        paths = [f"secret/data/{folder}/{path}" for path in paths]
        granted = vault_stand.admin.sys.get_capabilities(paths, token=token)
        return [set(granted[path]) - {"deny"} for path in paths]

    prefixes = (f"--prefix={location}/apps", f"--prefix={location}/jobs")
    write = {"create", "read", "update"}
    assert list_granted() == [set(), set(), {"read"}, set()]
    assert list_granted(*prefixes) == [write, write, write, set()]
    assert list_granted(*prefixes, "--uninstall") == [write, write, write, set()]
    assert list_granted(*prefixes, "--read-only") == [set(), set(), {"read"}, set()]


@pytest.mark.parametrize(
    ("options", "paths"),
    [
        ("--prefix secret/apps", "secret/{}/apps/*"),
        ("--prefix secret/apps/ --prefix secret/apps/*", "secret/{}/apps/*"),
        ("--prefix apps", "apps/{}/*"),
        ("--prefix team/kv/apps --mount team/kv", "team/kv/{}/apps/*"),
    ],
)
def test_a_prefix_adds_three_lines(stand: Stand, options: str, paths: str) -> None:
    plain = LINE.findall(stand.call("vault-policy").stdout)
    lines = LINE.findall(stand.call("vault-policy", *options.split()).stdout)
    assert lines[3:] == plain
    expected = [paths.format("data"), paths.format("metadata"), "secret/data/rotator/targets/+"]
    assert [path for path, _ in lines[:3]] == expected


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--prefix", ""], "--prefix: must be"),
        (["--prefix", "secret/app*"], "--prefix: must not contain"),
        (["--prefix", "secret/+/keys"], "--prefix: must not contain"),
        (["--prefix", "secret/{{team}}"], "starts a template"),
        (["--prefix", "secret/data/apps"], "use --prefix secret/apps"),
        (["--prefix", "secret/apps", "--sign-up", "customers"], "omit --prefix"),
    ],
)
def test_an_unusable_prefix_is_refused(stand: Stand, options: list[str], message: str) -> None:
    result = stand.call("vault-policy", *options)
    assert (result.exit_code, result.stdout) == (2, "")
    assert message in result.stderr


def test_a_prefix_may_be_a_folder_called_data_that_has_a_target(stand: Stand) -> None:
    stand.path.write_text(stand.path.read_text().replace("secret/apps/", "secret/data/"))
    assert '"secret/data/data/*"' in stand.call("vault-policy", "--prefix", "secret/data").stdout


def test_targets_in_one_secret_share_its_lines(stand: Stand) -> None:
    text = stand.write(["a", "b"]).read_text().replace("secret/apps/b", "secret/apps/a", 1)
    stand.path.write_text(text[::-1].replace("OPENROUTER_API_KEY"[::-1], "OTHER"[::-1], 1)[::-1])
    printed = stand.call("vault-policy").stdout
    assert printed.count('path "secret/data/apps/a"') == 1
    assert "# target a, target b\n" in printed
    assert printed.count("# ") == len(set(re.findall(r"^# .+$", printed, re.MULTILINE)))


def test_nothing_is_sent_and_no_secret_is_read(stand: Stand) -> None:
    stand.write(management_key='{ file = "/nowhere/at/all" }')
    stand.sandbox.calls.reset()
    assert stand.call("vault-policy", STAND_VAULT_TOKEN="").exit_code == 0
    assert stand.sandbox.calls.count("vault") == 0


@pytest.mark.parametrize(
    ("words", "expected_message"),
    [
        (["--mount", "elsewhere/kv"], "the configuration has no path in elsewhere/kv"),
        (["--mount", "../sys"], "--mount: must be"),
    ],
)
def test_an_invalid_or_unused_mount_is_a_usage_error(
    stand: Stand, words: list[str], expected_message: str
) -> None:
    result = stand.call("vault-policy", *words)
    assert result.exit_code == 2
    assert expected_message in result.stderr


@pytest.mark.parametrize(
    ("instance", "auth", "name"),
    [
        ("main", 'method = "token", token = { env = "T" }', "rotator"),
        ("staging", 'method = "token", token = { env = "T" }', "rotator-staging"),
        ("prod", 'method = "approle", role_id = "r", secret_id = { env = "S" }', "rotator-prod"),
        ("prod", 'method = "kubernetes", role = "rotator"', "rotator"),
        ("main", 'method = "jwt", role = "ci", jwt = { env = "J" }', "ci"),
    ],
)
def test_the_name_is_the_login_s_role_or_follows_from_the_instance(
    stand: Stand, instance: str, auth: str, name: str
) -> None:
    text = stand.path.read_text().replace('instance = "test"', f'instance = "{instance}"')
    stand.path.write_text(re.sub(r"(?m)^auth = .*", f"auth = {{ {auth} }}", text))
    result = stand.call("vault-policy", "--name")
    assert (result.exit_code, result.stdout) == (0, f"{name}\n")


@pytest.mark.parametrize("option", ["--read-only", "--sign-up=customers", "--json"])
def test_the_name_is_not_printed_for_another_policy_or_as_json(stand: Stand, option: str) -> None:
    result = stand.call("vault-policy", "--name", option)
    assert (result.exit_code, result.stdout) == (2, "")


def test_a_path_that_vault_would_take_for_a_template_is_rejected(stand: Stand) -> None:
    text = stand.write(["a"]).read_text()
    stand.path.write_text(text.replace("secret/apps/a", "secret/{{identity.entity.id}}/a"))
    result = stand.call("vault-policy")
    assert result.exit_code == 2
    assert "template" in result.stderr


def test_a_quotation_mark_in_a_path_is_escaped(stand: Stand) -> None:
    text = stand.write(["a"]).read_text()
    stand.path.write_text(text.replace('"secret/apps/a"', "'secret/apps/a\" {'"))
    assert 'path "secret/data/apps/a\\" {" {' in stand.call("vault-policy").stdout


def test_the_policy_allows_reading_every_secret_that_is_referenced_in_vault(stand: Stand) -> None:
    references = """
[[hook]]
on = "published"
call = "http://127.0.0.1:9/hook"
secret = { vault = "secret/ops/hook#value" }

[notify]
to = [{ vault = "secret/ops/notify#value" }]

[http]
listen = "127.0.0.1:9464"
allowances = { vault = "secret/ops/allowances#value" }
"""
    stand.write(more=references)
    result = stand.call("vault-policy")
    assert result.exit_code == 0, result.output
    rules = dict(LINE.findall(result.stdout))
    for name in ("hook", "notify", "allowances"):
        assert rules.get(f"secret/data/ops/{name}") == '"read"'
    assert "secret/data/ops/" not in stand.call("vault-policy", "--read-only").stdout


def test_a_read_only_policy_warns_if_it_grants_the_management_key(stand: Stand) -> None:
    assert not stand.call("vault-policy", "--read-only").stderr
    stand.write(management_key='{ vault = "secret/root#key" }')
    assert not stand.call("vault-policy").stderr
    result = stand.call("vault-policy", "--read-only")
    assert "secret/data/root" in result.stdout
    assert "second, read-only management key" in " ".join(result.stderr.split())
