"""An OpenRouter key does not become a customer's id, which appears in paths and key names."""

from tests.support.scenarios.customers import GROUP, key_of, patch
from tests.support.scenarios.existing_keys import run

KEY = f"sk-or-v1-{'5e' * 32}"


def test_a_key_is_refused_as_an_id_and_not_repeated(stand, receiver):
    stand.environment["NOTIFY_URL"] = receiver.url
    stand.write([], more=GROUP + '[notify]\nto = [{ env = "NOTIFY_URL" }]\n')
    assert stand.call("customer", "add", "acme", KEY).exit_code == 2
    assert KEY not in stand.state()
    patch(stand, **{KEY: None, "risk-or-reward": None})
    assert stand.call("run", "--once").exit_code == 3
    assert len(stand.issued()) == 1
    assert "looks like an OpenRouter key" in str(receiver.messages)
    del stand.sandbox.vault.secrets["customers"]
    assert KEY not in stand.state() + str(receiver.messages)


def test_such_an_id_stays_valid_if_the_roster_has_it(stand, monkeypatch):
    name = "sk-or-0123456789abcdef"
    stand.write([], more=GROUP)
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr("rotator.core.customers.sync.mask_keys", str)
        run(stand, "customer", "add", name)
    patch(stand, **{name: {"limit": 10}})
    run(stand, "run", "--once")
    assert key_of(stand, name)["limit"] == 10
