"""A hook keeps its id, with which ledgers record that it has run."""

from pathlib import Path

from rotator.adapters.hooks.configured import ConfiguredHooks
from rotator.config import SecretResolver, parse
from rotator.wiring.runtime import _build_hooks

CONFIG = b"""
instance = "test"
openrouter = { base_url = "https://127.0.0.1:1", management_key = { env = "KEY" } }
store = { path = "/var/lib/rotator" }
notify = { to = [{ env = "NOTIFY" }] }
target = [{ name = "shop", secret = "secret/shop" }]
hook = [
  { on = "published", call = ["restart", "caf\\u00e9"] },
  { on = "published", call = ["restart", "caf\\u00e9"], timeout = "5m" },
  { on = "before_disable", call = "https://127.0.0.1:1/hook", secret = { env = "SIGN" } },
  { on = "published", call = "notify", targets = ["sh*", "shop"] },
  { on = "published", call = ["sh", "-c", "up"], targets = ["shop"], directory = "/srv", path = "/bin" },
  { on = "published", call = ["gh", "secret", "set"], targets = ["shop"], push = true },
]
"""


def test_each_kind_of_hook_has_the_id_that_0_19_0_gave_it(tmp_path: Path) -> None:
    config = parse(CONFIG, tmp_path / "config.toml")
    hooks = ConfiguredHooks(_build_hooks(config, SecretResolver({}), None)).find("shop")
    assert [hook.id for hook in hooks] == [
        "2dbac693b0693cbc",
        "9c8b09c575105670",
        "a68511ba75d16356",
        "f4126201545960fd",
        "293734e1525cc7b0",
        "8e3596d052a6e1d7",
    ]
