"""An application's outage pages once and in time, from the daemon and from scheduled runs."""

import pytest

from tests.integration.health.harness import MODES, STEP
from tests.support.notifications import configure_lists

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("mode", MODES)]


@pytest.fixture
def site(unattended, pager, mode):
    """An application with a limit of $100, whose restart fails while the file ``broken`` exists."""
    with unattended(mode) as site:
        stand = site.stand
        urgent = configure_lists(stand.folder, urgent=pager)
        stand.path.write_text(
            stand.path.read_text().replace("[notify]\n", f"[notify]\n{urgent}")
            + 'key = { limit = 100, limit_reset = "monthly" }\n[[hook]]\non = "published"\n'
            + f'call = ["/bin/sh", "-c", "test ! -e {stand.folder}/broken"]\n'
        )
        assert site.start()
        yield site


def test_an_early_stop_pages_once_and_a_refused_page_stops_the_ping(site, pager):
    def spend(amount):
        site.sandbox.account.spend(site.stand.served(), amount)
        site.take_notifications()
        return site.advance(STEP)

    spend(95)
    assert not pager.take()
    pager.status = 503
    spend(4.2)
    assert "has only $0.80 of $100 left" in site.take_notifications()[0]
    assert not site.advance(STEP)
    for command in ("status", "check"):
        assert "in `notify.urgent` has" in " ".join(site.stand.call(command).output.split())
    pager.status = 200
    assert site.advance(2 * STEP)
    assert pager.take() == [("failure", "billing-api: the limit is almost spent")]
    assert not site.take_notifications()
    spend(0.8)
    assert "100%" in site.take_notifications()[0]
    assert not pager.take()


@pytest.mark.parametrize("revocation", ["disabled", "deleted"])
def test_a_failed_restart_after_a_revocation_pages_with_its_remedy(site, pager, revocation):
    stand = site.stand
    (stand.folder / "broken").touch()
    loaded = stand.served()
    if revocation == "deleted":
        site.sandbox.account.set_deleted(loaded)
    else:
        stand.call("rotate", "billing-api", "--yes")
        site.advance(STEP)
        assert not pager.take(), "the old key still works"
        site.sandbox.account.set_disabled(loaded, disabled=True)
    site.advance(STEP)
    assert "`rotator deliver billing-api`" in pager.messages[0]["body"]
    site.advance(2 * STEP)
    (stand.folder / "broken").unlink()
    assert stand.call("deliver", "billing-api").exit_code == 0
    site.advance(STEP)
    assert pager.take() == [("failure", "billing-api: the delivery failed after a revocation")]
