"""Keywords in the configuration are accepted in any letter case."""

import re
from copy import replace

import pytest

from rotator.errors import ConfigurationError
from tests.support.samples.config import MINIMAL, read

TEMPLATE = (
    MINIMAL.replace('"token"', '"<token>"')
    + """\
key = { limit = 5, limit_reset = "<monthly>", over_limit = "<disable>" }
[log]
level = "<debug>"
format = "<json>"
[unmanaged_keys]
limit = 5
limit_reset = "<weekly>"
over_limit = "<disable>"
[policy.standard]
every = "30d"
on_disabled = "<rotate>"
drain = { then = "<disable>", evidence = "<usage>" }
[[hook]]
on = "<published>"
call = ["/bin/true"]
[[group]]
name = "shop"
members = "secret/customers"
secret = "secret/keys/{member}"
policy = "standard"
plan.pro = { limit = "<unlimited>" }
plan.free = { limit = 1, limit_reset = "<daily>" }
"""
)


def read_spelled(spell):
    return replace(
        read(re.sub(r"<(\w+)>", lambda word: spell(word[1]), TEMPLATE)), sha256="", rules=""
    )


@pytest.mark.parametrize("spell", [str.title, str.upper])
def test_letter_case_does_not_change_the_meaning_of_a_keyword(spell) -> None:
    assert read_spelled(spell) == read_spelled(str.lower)


@pytest.mark.parametrize("value", ['"Yearly"', "5"])
def test_another_value_is_still_rejected_with_the_valid_keywords(value: str) -> None:
    with pytest.raises(ConfigurationError, match='limit_reset: must be "daily", "weekly"'):
        read(f"{MINIMAL}key = {{ limit = 5, limit_reset = {value} }}")
