"""`rotator plan` previews a changed limit."""

import pytest


def configure_limit(stand, amount):
    text = stand.write().read_text()
    stand.path.write_text(f'{text}key = {{ limit = {amount}, limit_reset = "monthly" }}\n')


@pytest.mark.parametrize("has_quarantined_key", [False, True])
def test_plan_shows_the_new_amount_with_and_without_a_name(stand, has_quarantined_key):
    configure_limit(stand, 500)
    stand.call("run", "--once")
    if has_quarantined_key:
        stand.call("rotate", "billing-api")
        assert stand.call("retire", "billing-api").exit_code == 0
    configure_limit(stand, 37)
    for names in ((), ("billing-api",)):
        assert "change the limit of a key to $37/month" in stand.call("plan", *names).stdout
