"""Building a Vault login from ``vault.auth``, and detecting credentials that change at runtime."""

import os
from pathlib import Path

import pytest

from rotator.adapters.vault.login import AppRoleLogin, CertLogin, JwtLogin, LoginMethod, TokenLogin
from rotator.config import Config, SecretResolver, parse
from rotator.wiring import credential_sources
from rotator.wiring.vault_login import build_vault_login

TEXT = """
instance = "prod"
[openrouter]
management_key = { env = "KEY" }
[vault]
address = "https://vault.example.com"
auth = { AUTH }
state = "rotator/prod"
client_cert = "/client.pem"
client_key = "/client.key"
ca_cert = "/ca.pem"
namespace = "team-a"
[[target]]
name = "a"
secret = "secret/a"
"""


def config(auth: str) -> Config:
    return parse(TEXT.replace("AUTH", auth).encode(), Path("config.toml"))


def login(config: Config, resolver: SecretResolver) -> LoginMethod:
    return build_vault_login(config.require_vault(), resolver)


def secrets_of(auth: str) -> list[str]:
    return [f"{setting}: {source}" for setting, source in credential_sources(config(auth))[1:]]


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    for name in ("token", "role-id", "secret-id", "jwt"):
        (tmp_path / name).write_text(f"{name}\n")
    return tmp_path


def test_each_method_becomes_its_login(folder: Path) -> None:
    references = SecretResolver({"JWT": "from-the-environment"})

    token = login(config(f'method = "token", token = {{ file = "{folder}/token" }}'), references)
    assert isinstance(token, TokenLogin)
    assert token.token().reveal() == "token"

    both = (
        f'role_id = {{ file = "{folder}/role-id" }}, secret_id = {{ file = "{folder}/secret-id" }}'
    )
    approle = login(config(f'method = "approle", mount = "x/y", {both}'), references)
    assert isinstance(approle, AppRoleLogin)
    assert approle.role_id().reveal() == "role-id"
    assert approle.secret_id().reveal() == "secret-id"
    assert (approle.mount, approle.unwrapper) == ("x/y", None)
    wrapped = login(config(f'method = "approle", wrapped = true, {both}'), references)
    assert isinstance(wrapped, AppRoleLogin)
    assert wrapped.unwrapper is not None

    pod = login(
        config(f'method = "kubernetes", role = "r", jwt = {{ file = "{folder}/jwt" }}'), references
    )
    assert isinstance(pod, JwtLogin)
    assert (pod.method, pod.role, pod.mount) == ("kubernetes", "r", "kubernetes")
    assert pod.jwt().reveal() == "jwt"
    (folder / "jwt").write_text("the-next")
    assert pod.jwt().reveal() == "the-next"

    signed = login(config('method = "jwt", role = "r", jwt = { env = "JWT" }'), references)
    assert isinstance(signed, JwtLogin)
    assert (signed.method, signed.mount) == ("jwt", "jwt")
    assert signed.jwt().reveal() == "from-the-environment"

    assert login(config('method = "cert", role = "web"'), references) == CertLogin("web", "cert")


def test_every_login_reference_is_listed_among_rotators_own_secrets() -> None:
    both = 'role_id = { env = "R" }, secret_id = { credential = "s" }'
    assert secrets_of('method = "token", token = { env = "T" }') == ["vault.auth.token: env T"]
    assert secrets_of(f'method = "approle", {both}') == [
        "vault.auth.role_id: env R",
        "vault.auth.secret_id: credential s",
    ]
    assert secrets_of('method = "kubernetes", role = "r"') == [
        "vault.auth.jwt: file /var/run/secrets/kubernetes.io/serviceaccount/token"
    ]
    assert secrets_of('method = "jwt", role = "r", jwt = { env = "J" }') == [
        "vault.auth.jwt: env J"
    ]
    assert secrets_of('method = "cert"') == []


def test_a_replaced_token_file_changes_the_stamp_and_a_read_does_not(
    folder: Path,
) -> None:
    auth = config(f'method = "token", token = {{ file = "{folder}/token" }}')
    token = login(auth, SecretResolver({}))
    assert isinstance(token, TokenLogin)
    before = token.stamp()
    token.token()
    assert token.stamp() == before
    (folder / "new").write_text("other")
    os.utime(folder / "new", ns=(0, (folder / "token").stat().st_mtime_ns))
    (folder / "new").replace(folder / "token")
    replaced = token.stamp()
    assert replaced != before
    (folder / "token").write_text("longer than before")
    assert token.stamp() != replaced
    (folder / "token").unlink()
    assert token.stamp() == (None,)


def test_a_systemd_credential_is_watched_like_a_file_and_a_variable_never_changes(
    folder: Path,
) -> None:
    references = SecretResolver({"CREDENTIALS_DIRECTORY": str(folder), "T": "x"})
    passed_on = login(config('method = "token", token = { credential = "token" }'), references)
    assert isinstance(passed_on, TokenLogin)
    before = passed_on.stamp()
    (folder / "token").write_text("another")
    assert passed_on.stamp() != before
    variable = login(config('method = "token", token = { env = "T" }'), references)
    assert isinstance(variable, TokenLogin)
    assert variable.stamp() == (None,)


def test_a_world_readable_kubernetes_token_causes_no_warning(folder: Path) -> None:
    (folder / "jwt").chmod(0o644)
    where = f'role = "r", jwt = {{ file = "{folder}/jwt" }}'
    assert config(f'method = "kubernetes", {where}').warnings == ()
    assert "is world-readable" in config(f'method = "jwt", {where}').warnings[0]
