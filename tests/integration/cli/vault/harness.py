"""Connect a stand to a real Vault with a restricted token."""

from __future__ import annotations

import uuid

import hvac

from tests.support.servers.vault_server import VaultServer
from tests.support.stand import QUICK, Stand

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
