"""Every first configuration that is written can be read again, whatever things are called."""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path

from hypothesis import given
from hypothesis import strategies as st

from rotator.config import SecretSource, parse
from rotator.config.first import First, fits, written
from rotator.core.account.discovery import Place, discover
from rotator.core.account.keys import IssuedKey

NOW = datetime(2026, 12, 23, tzinfo=UTC)
TEXT = st.text(min_size=1, max_size=12) | st.text(
    "ab/\"'\\#={}[]\n\r\t\x7f\u2028\ud800é ", min_size=1
)
PLACES = st.lists(
    st.builds(Place, TEXT.map("secret/{}".format), TEXT, st.sampled_from("123")), max_size=8
)


@given(PLACES, TEXT)
def test_a_first_configuration_loads_without_a_mistake_whatever_its_secrets_are_called(
    places: list[Place], note: str
) -> None:
    keys = {name: IssuedKey(name, name, disabled=False) for name in "123"}
    usable = {(each.secret, each.field): each for each in places if fits(each)}
    found = discover(usable.values(), keys, None, NOW)
    first = First(
        instance="main",
        management_key=SecretSource(file=Path("/home/a \"b' \\c/management-key")),
        address="https://vault.example.com:8200",
        token=SecretSource(env="VAULT_TOKEN"),
        state="rotator/main",
        audit=Path("/home/é/audit.jsonl"),
        targets=found.targets,
        namespace='team-"a"',
        notes=(*found.notes, note),
    )
    config = parse(written(first).encode(), Path("config.toml"))
    assert config.warnings == () or not usable
    assert {(each.secret.path, each.secret.field) for each in config.targets} == usable.keys()
    assert config.openrouter.management_key == first.management_key
    assert config.audit.path == first.audit
