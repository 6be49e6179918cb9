"""`spend`, `status` and the rule's preview agree on which keys are unmanaged."""

import pytest

from tests.support.scenarios.unmanaged import make_key, monitor_unmanaged_keys

pytestmark = pytest.mark.usefixtures("fixed_date")


def test_a_key_of_another_installation_is_not_unmanaged_but_its_spending_counts(stand):
    stand.write(())
    monitor_unmanaged_keys(stand)
    stand.sandbox.account.spend(make_key(stand, "notebook"), 1)
    other = make_key(stand, f"rotator/staging/{'a' * 16}/search/{'b' * 16}", limit=5)
    stand.sandbox.account.spend(other, 5)
    stand.call("run", "--once")
    report = stand.document("spend")
    assert [key["name"] for key in report["unmanaged_keys"]] == ["notebook"]
    assert report["other_keys"]["spent"] == 6
    assert "monitors 1 unmanaged key" in stand.call("status").stdout
    preview = stand.call("keys", "limit", "--default", "50/month", "--yes").stdout
    assert "Skips 1 key (of another installation)" in preview


def test_a_key_that_remove_has_kept_is_neither_counted_as_capped_nor_as_a_targets(stand):
    stand.put(stand.make_key("adopted"))
    stand.call("adopt", "billing-api")
    assert stand.call("remove", "billing-api", "--yes").exit_code == 0
    make_key(stand, "notebook")
    preview = stand.call("keys", "limit", "--default", "50/month", "--yes").stdout
    assert 'of a removed target or another configuration): "adopted"' in preview
    status = stand.call("status").stdout
    assert "2 unmanaged keys, 1 with the default limit of $50/month" in status
