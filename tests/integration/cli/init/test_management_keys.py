"""A first day with each management key that the manual describes, and what the setup says of others."""

from datetime import timedelta

import pytest

from rotator.sandbox.openrouter import key_hash
from tests.integration.cli.init.newcomer import Newcomer
from tests.support.docs.markdown import part
from tests.support.scenarios.access import custom, documented_grants
from tests.support.stand import FIELD

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("fixed_date", "instant_sleep")]

GROUP = """
[[group]]
name = "customers"
members = "secret/customers"
secret = "secret/keys/{member}"
key.limit = 5.0
"""


@pytest.fixture
def newcomer(stand):
    (folder := stand.folder / "home").mkdir()
    newcomer = Newcomer(folder, stand.sandbox)
    newcomer.environment |= {"XDG_DATA_HOME": None, "XDG_CONFIG_HOME": None}
    return newcomer


def run(newcomer, *words, code=0):
    if words[0] == "init" or (words[0] == "add" and not newcomer.file.exists()):
        words += ("--base-url", newcomer.sandbox.openrouter_url)
    result = newcomer.rotator(*words)
    assert result.exit_code == code, result.output
    return " ".join(result.output.split())


def served(stand, path):
    return key_hash(stand.sandbox.vault.read(path)["data"][FIELD])


@pytest.mark.parametrize("page", ["README.md", "docs/quickstart.md"])
def test_the_first_pages_order_the_level_that_always_works(page):
    assert "Read/write" in part(page, "(https://openrouter.ai/settings/management-keys)")


@pytest.mark.parametrize("is_custom", [False, True], ids=["Read/write", "Custom"])
@pytest.mark.parametrize("member", [None, pytest.param("user_ann", marks=pytest.mark.organization)])
def test_a_first_day(stand, newcomer, is_custom, member):
    account = stand.sandbox.account
    key = newcomer.make_key(limit=50, limit_reset="monthly", creator_user_id=member)
    old = key_hash(key)
    stand.sandbox.vault.write("apps/shop", {FIELD: key})
    guardrail, allowlist = account.add_guardrail(old), account.add_list("/byok", old)
    account.access = documented_grants() if is_custom else "Read/write"
    creator = stand.issued()[old]["creator_user_id"]

    is_stopped = is_custom and member is not None
    assert ("access level Read/write" in run(newcomer, "init", "--yes")) is is_stopped
    run(newcomer, "run", "--once")
    if is_stopped:
        assert "access level Read/write" in run(newcomer, "selftest", "--yes")
        assert "access level Read/write" in run(newcomer, "check", code=1)
        before = stand.issued().keys()
        assert "access level Read/write" in run(newcomer, "rotate", "shop", code=1)
        assert (stand.issued().keys(), served(stand, "apps/shop")) == (before, old)
        newcomer.file.write_text(f"{newcomer.file.read_text()}key.inherit_creator = false\n")
        run(newcomer, "release", "shop")
        creator = None
    else:
        assert "Read/write" not in run(newcomer, "selftest", "--yes")
    assert "Read/write" not in run(newcomer, "check", "--strict")

    run(newcomer, "rotate", "shop")
    new = served(stand, "apps/shop")
    for _ in range(20):
        account.spend(new, 0.01)
        stand.times.shift += timedelta(days=1)
        run(newcomer, "run", "--once")
        if stand.issued()[old]["deleted"]:
            break
    assert stand.issued()[old]["deleted"]
    assert stand.issued()[new]["creator_user_id"] == creator
    assert (account.guardrail_of(new), account.listed_in("/byok", allowlist)) == (guardrail, [new])

    newcomer.file.write_text(newcomer.file.read_text() + GROUP)
    run(newcomer, "customer", "add", "acme")
    run(newcomer, "rotate", "customers/acme")
    assert account.works(served(stand, "keys/acme"))

    run(newcomer, "rotate", "shop", "--compromised", "--yes")
    assert not account.works(new)
    assert account.guardrail_of(served(stand, "apps/shop")) == guardrail
    run(newcomer, "status")


@pytest.mark.organization
@pytest.mark.parametrize(
    ("access", "fields", "named"),
    [
        ("Read only", {}, "the grant API keys (Read & Write)"),
        (custom(read_only=["Guardrails"]), {}, "the grant Guardrails (Read & Write)"),
        (
            documented_grants(uses_allowlists=False),
            {},
            "the grant BYOK provider keys (Read & Write)",
        ),
        (documented_grants(), {"creator_user_id": "user_ann"}, "old key's creator"),
        (documented_grants(), {"external": {"user": "c-7"}}, "old key's external user"),
        (custom(without=["Organization members", "Billing"]), {}, "grant Organization members"),
        (documented_grants(), {}, None),
    ],
)
@pytest.mark.parametrize("store", ["vault", "embedded", "files"])
def test_init_and_add_name_what_the_management_key_lacks(
    stand, newcomer, store, access, fields, named
):
    newcomer.make_key("a colleague's", creator_user_id="user_bob")
    stand.sandbox.account.access = access
    for name in ("first", "second"):
        key = newcomer.make_key(**fields)
        stand.sandbox.account.add_list("/byok", key_hash(key))
        if store == "vault":
            stand.sandbox.vault.write(f"apps/{name}", {FIELD: key})
            command = ("init",) if name == "first" else ("add", f"secret/apps/{name}")
        else:
            newcomer.environment["VAULT_ADDR"] = None
            (file := newcomer.folder / f"{name}.env").touch(0o600)
            file.write_text(f"{FIELD}={key}\n")
            init = ("init", "--store", str(newcomer.folder / "store"))
            command = (*(init if (store, name) == ("embedded", "first") else ("add",)), str(file))
        printed = run(newcomer, *command, "--yes")
        assert named in printed if named else "Read/write" not in printed
