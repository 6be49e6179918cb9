"""Connect a stand to a real Vault with a restricted token."""

import uuid

import hvac

from tests.support.servers.vault_server import VaultServer
from tests.support.stand import QUICK, Stand

HOUR = 3600
POLICY = 'path "secret/*" { capabilities = ["create", "read", "update", "list"] }'
NOTHING = 'path "secret/data/elsewhere" { capabilities = ["read"] }'


def prepared(stand: Stand, server: VaultServer, policy: str = NOTHING) -> tuple[hvac.Client, str]:
    """Point the stand at a real Vault with a `policy` token. Return a root client and prefix."""
    admin = hvac.Client(url=server.address, token=server.root_token)
    prefix = uuid.uuid4().hex
    admin.sys.create_or_update_policy(prefix, policy.replace("PREFIX", prefix))
    token = admin.auth.token.create(policies=[prefix], ttl="1h")["auth"]["client_token"]
    stand.environment["STAND_VAULT_TOKEN"] = token
    text = stand.write(policy=QUICK, vault=server.address).read_text()
    text = text.replace('"secret/rotator"', f'"secret/{prefix}/state"')
    stand.path.write_text(text.replace('"secret/apps/', f'"secret/{prefix}/apps/'))
    return admin, prefix


class UserLogin:
    """A user of a real Vault, in an auth mount of its own, whose token the stand uses."""

    def __init__(self, stand, real_vault, days, ttl=None, **settings):
        self.admin, self.mount = prepared(stand, real_vault, POLICY)
        self.admin.sys.enable_auth_method("userpass", path=self.mount)
        self.set_max_ttl(days)
        self.set_user(
            password="test", token_policies=self.mount, token_ttl=ttl or f"{days}d", **settings
        )
        login = self.admin.write_data(f"auth/{self.mount}/login/jobs", data={"password": "test"})
        self.token = stand.environment["STAND_VAULT_TOKEN"] = login["auth"]["client_token"]

    def set_user(self, **settings):
        self.admin.write_data(f"auth/{self.mount}/users/jobs", data=settings)

    def set_max_ttl(self, days):
        self.admin.sys.tune_auth_method(self.mount, max_lease_ttl=f"{days}d")

    def set_days_left(self, days):
        self.admin.auth.token.renew(self.token, increment=f"{days}d")

    def read_days_left(self):
        return round(self.admin.auth.token.lookup(self.token)["data"]["ttl"] / HOUR / 24)
