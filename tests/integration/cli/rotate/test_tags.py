"""`key.tags` gives new keys the tags that an organization requires."""

import pytest

from rotator.sandbox.openrouter import ApiError, keys
from tests.support.scenarios.policies import EMERGENCY, adopt, newest, output
from tests.support.stand import Stand

pytestmark = [pytest.mark.slow, pytest.mark.organization]

GROUP = """
[[group]]
name = "customers"
members = "secret/customers"
secret = "secret/customer-keys/{member}"
policy = "standard"
[group.key]
limit = 5
limit_reset = "monthly"
"""


def adopt_tagged(stand: Stand, **tags: str) -> str:
    """Serve a key from before the organization began to require the tag `team`."""
    old = adopt(stand, tags=[{"key": key, "value": value} for key, value in tags.items()])
    stand.sandbox.account.required_tag_keys = {"team"}
    return old


def configure(stand: Stand, tags: str) -> None:
    stand.path.write_text(f"{stand.path.read_text()}key.tags = {{ {tags} }}\n")


def new_tags(stand: Stand) -> dict[str, str | None]:
    return {tag["key"]: tag["value"] for tag in newest(stand)["tags"]}


@pytest.mark.parametrize("inherited", [{}, {"stage": "live"}])
def test_a_rejection_advises_the_setting_with_which_the_rotation_succeeds(stand, inherited):
    adopt_tagged(stand, **inherited)
    rejected = output(stand, "rotate", "app", code=1)
    assert "set the tag in `key.tags`" in rejected
    assert "remove" not in rejected
    configure(stand, 'team = "search"')
    assert "lacks" not in output(stand, "rotate", "app")
    assert new_tags(stand) == {"team": "search", **inherited}


def test_a_rejection_for_another_cause_does_not_mention_tags(stand):
    adopt(stand, creator_user_id="user_ann")
    stand.sandbox.account.deviations.creator_refused = True
    assert "tag" not in output(stand, "rotate", "app", code=1)


def test_configured_tags_replace_inherited_ones_and_the_surplus_is_named(stand):
    adopt_tagged(stand, TEAM="old", a="1", b="2", c="3", d="4")
    configure(stand, 'Team = "search", shared = ""')
    assert "a key has at most 5: d." in output(stand, "rotate", "app")
    assert new_tags(stand) == {"Team": "search", "shared": None, "a": "1", "b": "2", "c": "3"}


def test_a_leak_response_keeps_the_required_tag_if_an_inherited_one_is_rejected(stand, monkeypatch):
    old = adopt_tagged(stand, stage="retired")
    configure(stand, 'team = "search"')
    parse = keys.parse

    def lock_values(model, body):
        if "retired" in str(body):
            raise ApiError(400, "Invalid request parameters")
        return parse(model, body)

    monkeypatch.setattr(keys, "parse", lock_values)
    assert "`key.tags`" in output(stand, "rotate", "app", code=1)
    assert "has no inherited tags" in output(stand, *EMERGENCY)
    assert new_tags(stand) == {"team": "search"}
    assert not stand.sandbox.account.works(old)


def test_a_customer_gets_a_first_key_once_the_group_has_the_tag(stand):
    stand.sandbox.account.required_tag_keys = {"team"}
    stand.write([], more=GROUP)
    assert "`key.tags`" in output(stand, "customer", "add", "customers/ann", code=1)
    stand.write([], more=f'{GROUP}tags = {{ team = "sales" }}\n')
    output(stand, "rotate", "customers/ann")
    assert new_tags(stand) == {"team": "sales"}
