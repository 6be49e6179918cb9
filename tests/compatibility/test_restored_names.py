"""Programs for 0.1.0 to 0.3.0 can use the names that have an alias, and not only import them."""

from contextlib import closing

import hvac
import pytest

from rotator import config, wiring
from rotator.adapters import vault
from rotator.adapters.clock import SystemClock
from rotator.errors import ConfigurationError
from rotator.secret import Secret


def test_a_reference_is_resolved_with_the_callers_reader_and_has_a_stamp(tmp_path):
    source = config.SecretSource(file=tmp_path / "key")
    assert config.resolve(source, "key", env={}, read_file=lambda _: b"own\n").reveal() == "own"
    with pytest.raises(ConfigurationError, match="cannot be read"):
        config.resolve(source, "key", env={}, read_file=config.read_secret)
    assert config.stamp(source, {}) is None
    source.file.touch()
    assert config.stamp(source, {}) is not None


def test_the_clients_of_0_3_0_reach_their_services(stand, monkeypatch):
    sandbox = stand.sandbox
    stand.put(stand.make_key())
    monkeypatch.setenv("KEY", sandbox.management_key)
    with closing(wiring.bare_issuer(sandbox.openrouter_url, file=None, variable="KEY")) as issuer:
        assert [key.hash for key in issuer.list_keys(None)] == [stand.served()]
    settings = vault.VaultSettings(sandbox.vault_url)
    with closing(wiring.vault_with(Secret(sandbox.vault_token), settings)) as client:
        assert vault.VaultSecretStore(client).read("secret/apps/billing-api").version == 1


def test_the_login_classes_log_in_to_a_real_vault(real_vault):
    admin = hvac.Client(url=real_vault.address, token=real_vault.root_token)
    role = "auth/restored/role/rotator"
    with closing(admin.adapter):
        admin.sys.enable_auth_method("approle", path="restored")
        admin.sys.create_or_update_policy("restored", 'path "secret/*" {capabilities = ["read"]}')
        admin.write_data(role, data={"token_policies": "restored", "role_id": "id"})
        wrapped = admin.write_data(f"{role}/secret-id", wrap_ttl="1h")["wrap_info"]["token"]
        admin.secrets.kv.v2.create_or_update_secret("restored", {"a": "b"})
    token = Secret(real_vault.root_token)

    class OwnLogin(vault.TokenAuth):
        def log_in(self, _):
            return vault.Grant(token, known=False)

    for login in (
        vault.AppRoleAuth(
            lambda: Secret("id"), lambda: Secret(wrapped), "restored", wrapping=vault.Unwrapping()
        ),
        vault.TokenAuth(lambda: token),
        OwnLogin(lambda: token),
    ):
        settings = vault.VaultSettings(real_vault.address)
        with closing(vault.VaultClient(settings, login, SystemClock())) as client:
            assert vault.VaultSecretStore(client).read("secret/restored").version == 1


def test_renamed_parameters_and_members_keep_their_meaning(stand):
    assert vault.Grant(Secret("token"), known=False).known is False
    assert vault.JwtAuth("jwt", "role", lambda: Secret("jwt"), "jwt", lambda: 1).stamp() == 1
    assert vault.CertAuth(stamp=lambda: 2).stamp() == 2
    assert config.MaxDead(share=0.1).of(100) == 10
    assert wiring.limits_of(config.load(stand.write())).max_dead == 3


def test_a_program_for_0_1_0_audits_its_start(stand):
    with closing(wiring.connect(stand.config(), mode="run")) as services:
        services.announce(services.world())
    assert "process.start" in stand.audit.read_text()
