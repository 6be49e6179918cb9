"""Searching KV engines with a token that has limited capabilities."""

import uuid
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import NamedTuple

import hvac
import pytest

from rotator.adapters.clock import SystemClock
from rotator.adapters.vault import VaultClient, VaultSearch, VaultSettings
from rotator.adapters.vault.login import TokenLogin
from rotator.errors import TransientError, UnauthorizedError
from rotator.ports import SecretVersion
from rotator.sandbox.faults import Fault, FaultKind
from rotator.sandbox.server import Sandbox
from rotator.secret import Secret
from tests.support.clock import ManualClock
from tests.support.servers.vault_server import VaultServer


def client_with(token: str, address: str) -> VaultClient:
    return VaultClient(VaultSettings(address), TokenLogin(lambda: Secret(token)), SystemClock())


def should_continue() -> bool:
    return False


class RestrictedSearch(NamedTuple):
    """A search whose token has limited capabilities, and the path prefix of its secrets."""

    search: VaultSearch
    prefix: str


SECRETS = ("apps/a", "apps/b", "apps/b/below", "apps/deep/er/c", "closed/x", "hidden/y", "top")
CAPABILITIES = {
    "secret/metadata/PREFIX": {"list"},
    "secret/metadata/PREFIX/apps/*": {"list"},
    "secret/metadata/PREFIX/hidden": {"list"},
    "secret/data/PREFIX/apps/*": {"read"},
    "secret/data/PREFIX/closed/*": {"read"},
    "secret/data/PREFIX/top": {"read"},
}


@contextmanager
def searching(address: str, token: str) -> Iterator[VaultSearch]:
    with closing(client_with(token, address)) as client:
        yield VaultSearch(client, SystemClock())


@pytest.fixture(params=["real", "sandbox"])
def restricted(request: pytest.FixtureRequest) -> Iterator[RestrictedSearch]:
    prefix = uuid.uuid4().hex
    policy_rules = {
        path.replace("PREFIX", prefix): capabilities for path, capabilities in CAPABILITIES.items()
    }
    if request.param == "sandbox":
        with Sandbox() as sandbox:
            for path in SECRETS:
                sandbox.vault.write(f"{prefix}/{path}", {"KEY": path})
            sandbox.vault.add_policy("few", policy_rules)
            token = sandbox.vault.add_token(("few",))
            with searching(sandbox.vault_url, token) as search:
                yield RestrictedSearch(search, prefix)
        return
    server: VaultServer = request.getfixturevalue("real_vault")
    admin = hvac.Client(url=server.address, token=server.root_token)
    for path in SECRETS:
        admin.secrets.kv.v2.create_or_update_secret(f"{prefix}/{path}", {"KEY": path})
    lines = [
        f'path "{path}" {{ capabilities = ["{next(iter(capabilities))}"] }}'
        for path, capabilities in policy_rules.items()
    ]
    admin.sys.create_or_update_policy(prefix, "\n".join(lines))
    token = admin.auth.token.create(policies=[prefix], ttl="1h")["auth"]["client_token"]
    with searching(server.address, token) as search:
        yield RestrictedSearch(search, prefix)
    admin.adapter.close()


def test_the_search_finds_readable_secrets_and_reports_forbidden_paths(
    restricted: RestrictedSearch,
) -> None:
    search, prefix = restricted
    assert search.engines()["secret"] == "kv-v2"
    listing = search.find([f"secret/{prefix}"], should_continue)
    inside = [file.removeprefix(f"secret/{prefix}/") for file in listing.secrets]
    assert inside == ["apps/a", "apps/b", "apps/b/below", "apps/deep/er/c", "top"]
    assert listing.closed == (f"secret/{prefix}/closed/",)
    assert set(listing.refused) == {f"secret/{prefix}", f"secret/{prefix}/hidden/y"}
    read = dict(search.read(listing.secrets, should_continue))
    for path, result in read.items():
        assert isinstance(result, SecretVersion)
        assert result.fields is not None
        assert result.fields.reveal() == {"KEY": path.removeprefix(f"secret/{prefix}/")}


def test_a_path_that_cannot_be_listed_is_treated_as_a_secret(restricted: RestrictedSearch) -> None:
    search, prefix = restricted
    search.engines()
    listing = search.find([f"secret/{prefix}/closed/x", f"secret/{prefix}/apps/b"], should_continue)
    assert listing.secrets == tuple(
        f"secret/{prefix}/{suffix}" for suffix in ("apps/b", "apps/b/below", "closed/x")
    )


def test_only_kv_engines_of_version_two_are_read(real_vault: VaultServer) -> None:
    admin = hvac.Client(url=real_vault.address, token=real_vault.root_token)
    old, nested = uuid.uuid4().hex, f"team/{uuid.uuid4().hex}"
    admin.sys.enable_secrets_engine("kv", old, options={"version": "1"})
    admin.sys.enable_secrets_engine("kv", nested, options={"version": "2"})
    admin.sys.enable_secrets_engine("transit", f"{old}-transit")
    admin.secrets.kv.v2.create_or_update_secret("a/b", {"KEY": "x"}, mount_point=nested)
    with searching(real_vault.address, real_vault.root_token) as search:
        kinds = search.engines()
        assert (kinds[old], kinds[nested], kinds[f"{old}-transit"]) == ("kv-v1", "kv-v2", "transit")
        listing = search.find([nested], should_continue)
        assert listing.secrets == (f"{nested}/a/b",)
        ((_, result),) = search.read(listing.secrets, should_continue)
        assert isinstance(result, SecretVersion)
        assert result.version == 1
    for mount in (old, nested, f"{old}-transit"):
        admin.sys.disable_secrets_engine(mount)
    admin.adapter.close()


@pytest.fixture
def instant_search() -> Iterator[tuple[Sandbox, VaultSearch, ManualClock]]:
    clock = ManualClock(may_sleep=True)
    with Sandbox() as sandbox:
        for number in range(300):
            sandbox.vault.write(f"apps/{number:03}", {"KEY": "x"})
        client = client_with(sandbox.vault_token, sandbox.vault_url)
        with closing(client):
            search = VaultSearch(client, clock)
            search.engines()
            yield sandbox, search, clock


@pytest.mark.slow
def test_the_search_obeys_its_rate_limit(
    instant_search: tuple[Sandbox, VaultSearch, ManualClock],
) -> None:
    _, search, clock = instant_search
    listing = search.find(["secret"], should_continue)
    assert len(list(search.read(listing.secrets, should_continue))) == 300
    assert clock.slept == pytest.approx(1.5, abs=0.1)


@pytest.mark.slow
def test_one_failing_secret_does_not_abort_the_search_but_a_sealed_vault_does(
    instant_search: tuple[Sandbox, VaultSearch, ManualClock],
) -> None:
    sandbox, search, _ = instant_search
    listing = search.find(["secret"], should_continue)
    kind = FaultKind.ERROR
    sandbox.faults.add(Fault(kind=kind, api="vault", path="*/apps/007", status=500, count=None))
    read = dict(search.read(listing.secrets, should_continue))
    assert [path for path, result in read.items() if isinstance(result, TransientError)] == [
        "secret/apps/007"
    ]
    sandbox.faults.clear()
    sandbox.vault.sealed = True
    with pytest.raises(TransientError, match="sealed"):
        list(search.read(listing.secrets, should_continue))


def test_a_revoked_token_aborts_the_search(
    instant_search: tuple[Sandbox, VaultSearch, ManualClock],
) -> None:
    sandbox, search, _ = instant_search
    listing = search.find(["secret"], should_continue)
    sandbox.vault.revoke(sandbox.vault_token)
    with pytest.raises(UnauthorizedError):
        list(search.read(listing.secrets, should_continue))
