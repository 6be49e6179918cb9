"""A path copied from Vault's API: `secret/data/apps/billing` for the secret `secret/apps/billing`."""

import pytest

from tests.support.scenarios.customers import GROUP
from tests.support.stand import Stand


def _copy(stand: Stand) -> None:
    stand.path.write_text(stand.path.read_text().replace('"secret/apps/', '"secret/data/apps/'))


def test_no_first_key_is_created_at_an_api_style_path(stand: Stand) -> None:
    stand.sandbox.vault.write("apps/billing-api", {"PORT": "80"})
    _copy(stand)
    for words in (("check",), ("plan",), ("run", "--once"), ("rotate", "billing-api"), ("status",)):
        result = stand.call(*words)
        assert result.exit_code != 0, (words, result.output)
        assert 'write "secret/apps/billing-api"' in " ".join(result.output.split())
    least = stand.call("run", "--once", STAND_VAULT_TOKEN=stand.least_token())
    assert 'write "secret/apps/billing-api"' in " ".join(least.output.split())
    assert stand.issued() == {}
    assert stand.sandbox.vault.names("") == ["apps/", "rotator/"]


def test_a_folder_that_is_really_called_data_gets_its_keys(stand: Stand) -> None:
    stand.sandbox.vault.write("data/apps/other", {"PORT": "80"})
    _copy(stand)
    result = stand.call("run", "--once")
    assert result.exit_code == 0, result.output
    assert "data" in stand.sandbox.vault.read("data/apps/billing-api")


@pytest.mark.parametrize("copied", ["secret/customers", "secret/keys/{member}"])
def test_no_customer_key_or_customer_list_is_created_at_an_api_style_path(
    stand: Stand, copied: str
) -> None:
    group = GROUP.replace(f'"{copied}"', f'"{copied.replace("secret/", "secret/data/")}"')
    assert group != GROUP
    stand.write([], more=group)
    result = stand.call("customer", "add", "globex")
    assert result.exit_code != 0, result.output
    assert 'write "secret/' in " ".join(result.output.split())
    assert stand.issued() == {}
    assert "data/" not in stand.sandbox.vault.names("")
