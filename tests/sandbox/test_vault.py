"""The simulated Vault. Most tests send each request to a real Vault too, and compare responses."""

import http.client
import json
import re
import time
from collections.abc import Iterator, Mapping
from datetime import datetime, timedelta
from email.utils import parsedate_to_datetime
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest

from rotator.sandbox.faults import Fault, FaultKind
from rotator.sandbox.server import Sandbox
from rotator.sandbox.vault import (
    ENTRY_OVERHEAD_BYTES,
    MAX_JSON_ENTRIES,
    MAX_VALUE_BYTES,
    SimulatedVault,
    VaultError,
)
from tests.support.clock import ManualClock
from tests.support.programs import find_program
from tests.support.servers.vault_cluster import VaultCluster
from tests.support.servers.vault_server import VaultServer


def test_a_recreated_secret_repeats_its_version_number_but_not_its_creation_time(
    clock: ManualClock,
) -> None:
    vault = SimulatedVault(now=clock)
    first = vault.write("a", {"x": "1"}, cas=0)
    del vault.secrets["a"]
    again = vault.write("a", {"x": "1"}, cas=0)
    assert again["version"] == first["version"] == 1
    assert again["created_time"] != first["created_time"]


def test_a_token_expires_unless_it_is_renewed(clock: ManualClock) -> None:
    vault = SimulatedVault(now=clock)
    token = vault.add_token(("reader",), ttl=timedelta(minutes=10))
    for _ in range(3):
        clock.advance(minutes=9)
        vault.renew(vault.check(token, "auth/token/renew-self", "update"))
    clock.advance(minutes=10)
    with pytest.raises(VaultError, match="invalid token"):
        vault.check(token, "auth/token/lookup-self", "read")


def test_every_response_has_the_server_s_date(sandbox: Sandbox, clock: ManualClock) -> None:
    clock.advance(days=400)
    for path in ("secret/data/none", "sys/health", "auth/token/lookup-self", "x"):
        headers = call(sandbox.vault_url, sandbox.vault_token, "GET", path)[2]
        assert parsedate_to_datetime(headers["date"]) == clock.time


# --- against the real server ---------------------------------------------------------------------

POLICY = {"secret/data/sim/a": {"read"}, "secret/data/sim/new/+": {"create"}}
Step = tuple[str, str, Any]
AS_ROOT: list[Step] = [
    ("GET", "secret/data/sim/a", None),
    ("GET", "secret/metadata/sim/a", None),
    ("POST", "secret/data/sim/a", {"data": {"x": "1"}, "options": {"cas": 1}}),
    ("POST", "secret/data/sim/a", {"data": {"x": "1"}, "options": {"cas": 0}}),
    ("GET", "secret/data/sim/a", None),
    ("PUT", "secret/data/sim/a", {"data": {"x": "2"}}),
    ("POST", "secret/data/sim/a", {"data": {"x": "2"}, "options": {"cas": 0}}),
    ("GET", "secret/data/sim/a?version=1", None),
    ("GET", "secret/data/sim/a?version=9", None),
    ("GET", "secret/metadata/sim/a", None),
    ("DELETE", "secret/data/sim/a", None),
    ("GET", "secret/data/sim/a", None),
    ("GET", "secret/metadata/sim/a", None),
    ("POST", "secret/data/sim/a", {"data": {"x": "3"}, "options": {"cas": 0}}),
    ("POST", "secret/data/sim/a", {"data": {"x": "3"}, "options": {"cas": 2}}),
    ("POST", "secret/destroy/sim/a", {"versions": [1, 3]}),
    ("GET", "secret/data/sim/a?version=1", None),
    ("GET", "secret/data/sim/a", None),
    *[("POST", "secret/data/sim/a", {"data": {"x": "4"}})] * 9,
    ("PATCH", "secret/data/sim/a", {"data": {"x": None, "y": {"z": 1}}}),
    ("GET", "secret/data/sim/a", None),
    ("GET", "secret/metadata/sim/a", None),
    ("DELETE", "secret/metadata/sim/a", None),
    ("GET", "secret/metadata/sim/a", None),
    ("DELETE", "secret/data/sim/none", None),
    ("DELETE", "secret/metadata/sim/none", None),
    ("GET", "nowhere/data/a", None),
    ("GET", "sys/internal/ui/mounts/secret/a", None),
    ("GET", "auth/token/lookup-self", None),
    ("POST", "auth/token/renew-self", {}),
    ("GET", "sys/health", None),
    ("GET", "sys/seal-status", None),
    ("POST", "auth/approle/login", {"role_id": "x", "secret_id": "y"}),
]
CAPABILITIES_REQUEST = {
    "paths": ["secret/data/sim/a", "secret/data/sim/new/n", "secret/data/other"]
}
AS_ROLE: list[Step] = [
    ("GET", "auth/token/lookup-self", None),
    ("POST", "auth/token/renew-self", {}),
    ("GET", "secret/data/sim/a", None),
    ("GET", "secret/data/sim/m", None),
    ("POST", "secret/data/sim/a", {"data": {}}),
    ("POST", "secret/data/sim/new/n", {"data": {}}),
    ("POST", "secret/data/sim/new/n", {"data": {}}),
    ("GET", "sys/internal/ui/mounts/secret/b", None),
    ("POST", "sys/capabilities-self", CAPABILITIES_REQUEST),
]
AS_UNAUTHENTICATED = AS_ROLE[:3]
AS_ROLE += [("POST", "auth/token/revoke-self", None), ("GET", "auth/token/lookup-self", None)]
COMPARED_BY_TYPE = {"id", "client_token", "ttl", "lease_duration"}


def call(
    url: str,
    token: str | None,
    method: str,
    path: str,
    body: Any = None,
    *,
    headers: Mapping[str, str] | None = None,
) -> tuple[int, Any, dict[str, str]]:
    address = urlsplit(url)
    connection = http.client.HTTPConnection(address.hostname or "", address.port, timeout=60)
    headers = {**(headers or {}), **({} if token is None else {"X-Vault-Token": token})}
    if method == "PATCH":
        headers["Content-Type"] = "application/merge-patch+json"
    connection.request(method, f"/v1/{path}", None if body is None else json.dumps(body), headers)
    response = connection.getresponse()
    raw = response.read()
    connection.close()
    response_headers = {name.lower(): value for name, value in response.getheaders()}
    return response.status, json.loads(raw) if raw else None, response_headers


def differences(ours: Any, real: Any, location: str = "") -> list[str]:
    """Describe where the simulated response is not a subset of the real response.

    Timestamps, identifiers and Vault's version only need to have the same format.
    """
    if isinstance(ours, dict) and isinstance(real, dict):
        return [
            problem
            for key, value in ours.items()
            for problem in differences(value, real.get(key, "missing"), f"{location}.{key}")
        ]
    if location == ".errors" and ours and real and len(ours) == len(real):
        return [
            f"{mine!r} is not {its!r}"
            for mine, its in zip(ours, real, strict=True)
            if mine not in its
        ]
    if location.rpartition(".")[2] in COMPARED_BY_TYPE:
        return [] if type(ours) is type(real) else [f"{location}: {ours!r} is not {real!r}"]
    if isinstance(ours, str) and isinstance(real, str):
        time, identifier = r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?Z", r"[0-9a-f-]{36}"
        for form in (time, identifier, r"1\.\d+\.\d+"):
            if re.fullmatch(form, ours) and re.fullmatch(form, real):
                return []
    return [] if ours == real else [f"{location}: {ours!r} is not {real!r}"]


def instant(text: str) -> datetime:
    return datetime.fromisoformat(text)


class Pair:
    """A sandbox and a real Vault."""

    def __init__(self, sandbox: Sandbox, real: VaultServer | VaultCluster) -> None:
        self.sandbox, self.real = sandbox, real
        self.root = (sandbox.vault_token, real.root_token)

    def compare(self, steps: list[Step], tokens: tuple[str | None, str | None]) -> None:
        """Send each request to both servers, and fail if any responses differ."""
        mismatches = {}
        for number, (method, path, body) in enumerate(steps):
            ours = call(self.sandbox.vault_url, tokens[0], method, path, body)
            real = call(self.real.address, tokens[1], method, path, body)
            problems = differences(ours[1], real[1])
            if ours[0] != real[0] or problems:
                mismatches[number, method, path] = (ours[0], real[0], problems)
        assert mismatches == {}


@pytest.fixture
def pair(sandbox: Sandbox) -> Iterator[Pair]:
    """A sandbox and a dedicated real Vault, because some of these tests seal the server."""
    binary = find_program("vault")
    with VaultServer(binary) as server:
        yield Pair(sandbox, server)


def test_the_simulated_vault_responds_as_the_real_one_does(pair: Pair) -> None:
    def prepare(method: str, path: str, body: Any = None) -> Any:
        status, response, _ = call(pair.real.address, pair.real.root_token, method, path, body)
        assert status in {200, 204}, (path, response)
        return response

    rules = [f'path "{path}" {{capabilities={json.dumps([*c])}}}' for path, c in POLICY.items()]
    prepare("POST", "sys/auth/approle", {"type": "approle"})
    prepare("PUT", "sys/policies/acl/sim", {"policy": "\n".join(rules)})
    prepare("POST", "auth/approle/role/r", {"token_policies": "sim", "token_ttl": "1h"})
    pair.sandbox.vault.add_policy("sim", POLICY)
    pair.compare(AS_ROOT, pair.root)

    ids = (
        pair.sandbox.vault.add_approle(("sim",)),
        (
            prepare("GET", "auth/approle/role/r/role-id")["data"]["role_id"],
            prepare("POST", "auth/approle/role/r/secret-id", {})["data"]["secret_id"],
        ),
    )
    logins = [
        call(url, None, "POST", "auth/approle/login", {"role_id": role, "secret_id": secret})[1]
        for url, (role, secret) in zip(
            (pair.sandbox.vault_url, pair.real.address), ids, strict=True
        )
    ]
    assert differences(*logins) == []
    ours, real = (login["auth"]["client_token"] for login in logins)
    pair.compare(AS_ROLE, (ours, real))
    pair.compare(AS_UNAUTHENTICATED, (None, None))
    pair.compare(AS_UNAUTHENTICATED, ("hvs.unknown", "hvs.unknown"))


def test_the_lookup_of_a_secret_id_has_no_content_after_its_last_use(pair: Pair) -> None:
    real = partial(call, pair.real.address, pair.real.root_token)
    real("POST", "sys/auth/approle", {"type": "approle"})
    real("POST", "auth/approle/role/r", {"secret_id_num_uses": 1})
    real_ids = (
        real("GET", "auth/approle/role/r/role-id")[1]["data"]["role_id"],
        real("POST", "auth/approle/role/r/secret-id", {})[1]["data"]["secret_id"],
    )
    ours = partial(call, pair.sandbox.vault_url, pair.sandbox.vault_token)
    responses = []
    for send, (role_id, secret_id) in (
        (ours, pair.sandbox.vault.add_approle((), uses=1)),
        (real, real_ids),
    ):
        lookup = ("POST", "auth/approle/role/r/secret-id/lookup", {"secret_id": secret_id})
        login = ("POST", "auth/approle/login", {"role_id": role_id, "secret_id": secret_id})
        responses.append([send(*step)[:2] for step in (lookup, login, lookup, login)])
        assert [status for status, _ in responses[-1]] == [200, 200, 204, 400]
    assert differences(responses[0][0][1], responses[1][0][1]) == []


def test_a_sealed_simulated_vault_responds_as_a_sealed_real_one_does(pair: Pair) -> None:
    assert call(pair.real.address, pair.real.root_token, "PUT", "sys/seal")[0] == 204
    pair.sandbox.vault.sealed = True
    paths = ("secret/data/a", "sys/health", "sys/seal-status", "auth/token/lookup-self")
    steps: list[Step] = [("GET", path, None) for path in paths]
    pair.compare(steps, pair.root)


@pytest.mark.table
@pytest.mark.parametrize(
    ("engine", "own"),
    [("5m", "0s"), ("5m", "1h30m"), ("5m", "1m"), ("0s", "1m"), ("-1s", "1m"), ("0s", "0s")],
)
def test_a_new_version_gets_the_same_deletion_time_as_in_the_real_vault(
    pair: Pair, engine: str, own: str
) -> None:
    pair.compare(
        [
            ("POST", "secret/config", {"delete_version_after": engine}),
            ("POST", "secret/metadata/a", {"delete_version_after": own}),
            ("GET", "secret/metadata/a", None),
            ("GET", "secret/data/a", None),
            ("POST", "secret/data/a", {"data": {}, "options": {"cas": 0}}),
        ],
        pair.root,
    )
    lifetimes = []
    for url, token in zip((pair.sandbox.vault_url, pair.real.address), pair.root, strict=True):
        version = call(url, token, "GET", "secret/metadata/a")[1]["data"]["versions"]["1"]
        created_at, ends = version["created_time"], version["deletion_time"]
        lifetimes.append(ends and round((instant(ends) - instant(created_at)).total_seconds()))
    assert lifetimes[0] == lifetimes[1]


def test_a_version_is_deleted_at_its_deletion_time_as_in_the_real_vault(
    pair: Pair, clock: ManualClock
) -> None:
    read: Step = ("GET", "secret/data/a", None)
    set_expiry: Step = ("POST", "secret/metadata/a", {"delete_version_after": "1s"})
    write: Step = ("POST", "secret/data/a", {"data": {"x": "1"}})
    pair.compare([set_expiry, write, read], pair.root)
    clock.advance(seconds=1)
    end = time.monotonic() + 30
    while call(pair.real.address, pair.real.root_token, *read)[0] == 200:
        assert time.monotonic() < end
        time.sleep(0.05)
    metadata: Step = ("GET", "secret/metadata/a", None)
    pair.compare([read, metadata, ("DELETE", "secret/data/a", None), read, write, read], pair.root)


@pytest.mark.slow
def test_an_oversized_write_is_rejected_as_by_the_real_vault(pair: Pair) -> None:
    text = "v" * MAX_VALUE_BYTES
    many = {str(number): "" for number in range(MAX_JSON_ENTRIES)}
    pair.compare(
        [
            ("POST", "secret/data/a", {"data": {"x": text[ENTRY_OVERHEAD_BYTES + 20 :]}}),
            ("POST", "secret/data/a", {"data": {"x": text + "v"}}),
            ("POST", "secret/data/a", {"data": many}),
            ("POST", "secret/data/a", {"data": many | {"x": ""}}),
            ("POST", "secret/data/a", {"data": {"x": list(many)}}),
            ("POST", "secret/data/a", {"data": {"x": [*many, ""]}}),
            ("POST", "secret/data/a", {"data": {str(number): text for number in range(32)}}),
        ],
        pair.root,
    )


@pytest.mark.slow
def test_an_oversized_version_is_rejected_as_by_raft_storage(
    sandbox: Sandbox, vault_binary: Path, tmp_path: Path
) -> None:
    half = "v" * (MAX_VALUE_BYTES // 2)
    with VaultCluster(vault_binary, tmp_path, 1, raft=True) as real:
        pair = Pair(sandbox, real)
        pair.compare(
            [
                (
                    "POST",
                    "secret/data/a",
                    {"data": {"x": half, "y": half[ENTRY_OVERHEAD_BYTES + 20 :]}},
                ),
                ("POST", "secret/data/a", {"data": {"x": half, "y": half}}),
                ("GET", "secret/metadata/a", None),
            ],
            pair.root,
        )


def test_a_corrupted_path_returns_500_as_in_the_real_vault(
    sandbox: Sandbox, vault_binary: Path, tmp_path: Path
) -> None:
    sandbox.faults.add(
        Fault(kind=FaultKind.ERROR, api="vault", path="/v1/secret/*/bad", status=500, count=None)
    )
    with VaultCluster(vault_binary, tmp_path, 1) as real:
        before = set(tmp_path.rglob("metadata/*"))
        real.call("POST", "secret/data/bad", {"data": {}})
        (stored,) = set(tmp_path.rglob("metadata/*")) - before
        stored.write_text(json.dumps({**json.loads(stored.read_text()), "Value": "AAAA"}))
        real.restart(real.nodes[0], kill=False)  # Vault has cached the intact entry
        pair = Pair(sandbox, real)
        for method, path in (("GET", "metadata"), ("GET", "data"), ("POST", "data")):
            step: Step = (method, f"secret/{path}/bad", {"data": {}} if method == "POST" else None)
            for url, token in zip((sandbox.vault_url, real.address), pair.root, strict=True):
                status, response, _ = call(url, token, *step)
                assert (status, list(response)) == (500, ["errors"])
        pair.compare([("POST", "secret/data/good", {"data": {}})], pair.root)


@pytest.mark.slow
@pytest.mark.full
def test_a_standby_redirects_as_in_the_real_vault(
    sandbox: Sandbox, vault_binary: Path, tmp_path: Path
) -> None:
    """A standby redirects only if it cannot forward a request, so a header disables forwarding."""
    step: Step = ("POST", "secret/data/a?x=1", {"data": {}})
    sandbox.faults.add(Fault(kind=FaultKind.ERROR, api="vault", status=307))
    ours = call(sandbox.vault_url, sandbox.vault_token, *step)
    with VaultCluster(vault_binary, tmp_path, 3) as real:
        active = real.leader()
        assert active is not None
        standby = next(node for node in real.nodes if node is not active)
        alone = {"X-Vault-No-Request-Forwarding": "true"}
        theirs = call(standby.address, real.root_token, *step, headers=alone)
        addresses = (sandbox.vault_url, active.address)
    for (status, body, headers), address in zip((ours, theirs), addresses, strict=True):
        assert (status, body) == (307, None)
        assert headers["location"] == f"{address}/v1/secret/data/a?x=1"
