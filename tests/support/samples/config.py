"""Valid configurations for tests to vary."""

from pathlib import Path

from rotator.config import Config, parse

GOOD = """\
instance = "prod"

[openrouter]
management_key = { file = "/nowhere/management-key" }

[vault]
address = "https://vault.example.com:8200"
auth = { method = "token", token = { env = "VAULT_TOKEN" } }
state = "rotator/prod"

[daemon]

[policy.fast]
every = "7d"

[[target]]
name = "billing-api"
secret = "secret/apps/billing"
policy = "fast"

[[target]]
name = "search"
secret = "secret/apps/search"
field = "KEY"
"""


MINIMAL = """\
instance = "prod"
[openrouter]
management_key = { env = "KEY" }
[vault]
address = "https://vault.example.com"
auth = { method = "token", token = { env = "TOKEN" } }
state = "rotator/prod"
[[target]]
name = "a"
secret = "secret/a"
"""


def read(text: str) -> Config:
    return parse(text.encode(), Path("config.toml"))
