"""``rotator spend`` shows the keys that no target manages, but keeps them out of invoices."""

import pytest

from tests.integration.cli.json_shapes import SHOWN, assert_same_shape
from tests.support.scenarios.application import NAME
from tests.support.scenarios.unmanaged import make_key, monitor_unmanaged_keys

pytestmark = pytest.mark.usefixtures("fixed_date")


@pytest.fixture
def account(stand):
    stand.put(stand.make_key("imported"))
    stand.call("run", "--once")
    spend = stand.sandbox.account.spend
    spend(stand.served(), 0.00001)
    spend(make_key(stand, "chat", limit=100, limit_reset="monthly"), 95)
    spend(make_key(stand, "notebook"), 300)
    spend(make_key(stand, "byok", limit=10, include_byok_in_limit=True), 1, byok=7)
    return stand


def list_names(stand, *words):
    return [key["name"] for key in stand.document("spend", *words)["unmanaged_keys"]]


def test_each_unmanaged_key_has_a_row_with_its_limit(account) -> None:
    assert account.document("spend")["unmanaged_keys"] is None
    monitor_unmanaged_keys(account)
    assert list_names(account) == ["notebook", "chat", "byok"]
    assert list_names(account, "--over", "80") == ["chat", "byok"]
    assert_same_shape(account.document("spend"), SHOWN["spend"])
    text = account.call("spend", "--over", "90").stdout
    assert text.splitlines()[1].split()[1:] == ["chat", "$95", "$95", "$100/month", "95%"]
    assert "notebook" not in text


@pytest.mark.slow
def test_the_outputs_for_invoices_have_no_unmanaged_keys(account) -> None:
    def report():
        views = (NAME, "--by customer", "--by group")
        commands = ("--csv", *views, *(f"{view} --json" for view in views))
        texts = [account.call("spend", *words.split()).stdout for words in commands]
        return texts, account.document("spend")["spending"]

    before = report()
    monitor_unmanaged_keys(account)
    assert report() == before


def test_a_key_becomes_unmanaged_by_a_removal_but_not_by_an_unreadable_ledger(account) -> None:
    monitor_unmanaged_keys(account)
    ledger = account.sandbox.vault.read(f"rotator/targets/{NAME}")["data"]
    account.sandbox.vault.write(f"rotator/targets/{NAME}", {"schema": 99})
    assert len(account.document("spend", code=3)["unmanaged_keys"]) == 3
    account.sandbox.vault.write(f"rotator/targets/{NAME}", ledger)
    account.write([])
    monitor_unmanaged_keys(account)
    *_, kept = account.document("spend")["unmanaged_keys"]
    assert (kept["name"], kept["counted_for"]) == ("imported", NAME)


def test_a_small_amount_has_no_exponent_in_csv(account) -> None:
    for command in ("spend", "keys"):
        assert ",0.00001," in account.call(command, "--csv").stdout


def test_a_percentage_may_have_its_sign(account) -> None:
    monitor_unmanaged_keys(account)
    assert list_names(account, "--over", "90%") == ["chat"]
    for value in ("0.8", "101", "-1", "%"):
        assert "from 0 to 100" in account.call("spend", "--over", value).stderr


def test_a_mistaken_key_name_says_where_that_spending_is(account) -> None:
    monitor_unmanaged_keys(account)
    result = account.call("spend", "notebook")
    assert result.exit_code == 2
    assert "For an unmanaged key, run `rotator spend` without a name" in result.stderr


def test_a_limit_that_is_given_as_an_option_gets_the_right_form(stand) -> None:
    result = stand.call("keys", "limit", "notebook", "--limit", "50")
    assert result.exit_code == 2
    assert "`rotator keys limit KEY 50/month`" in result.stderr


def test_only_a_report_without_the_unmanaged_keys_advises_how_to_list_them(account) -> None:
    assert "--by key" in account.call("spend").stdout
    monitor_unmanaged_keys(account)
    text = account.call("spend").stdout
    assert "Other keys of the account spent $396.\n" in text
    assert "--by key" not in text
    other = make_key(account, f"rotator/other/{'a' * 16}/shop/{'b' * 16}")
    account.sandbox.account.spend(other, 1)
    assert "--by key" in account.call("spend").stdout, "another installation's key has no row"
