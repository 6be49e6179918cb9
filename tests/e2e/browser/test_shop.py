"""The example shop in a real browser, from a customer's point of view."""

from datetime import timedelta

import pytest
from playwright.sync_api import Browser, expect

from rotator.adapters.clock import SystemClock
from tests.e2e.browser.visits import visiting
from tests.support.daemon.http_server import ended, running
from tests.support.docs.shop import API, GROUP, PLANS, SECRETS, connect, shop
from tests.support.stand import CALM, Stand, eventually


@pytest.mark.full
def test_a_customer_signs_up_sends_a_prompt_upgrades_and_cancels(
    browser: Browser, stand: Stand, monkeypatch: pytest.MonkeyPatch
) -> None:
    stand.write(
        [],
        policy=CALM,
        daemon='resync = "1h"\nwatch = "1s"',
        more=API + GROUP + PLANS,
    )
    stand.environment |= SECRETS
    daemon, port = running(stand)

    with (
        shop(OPENROUTER_URL=stand.sandbox.openrouter_url) as (module, address),
        visiting(browser, address) as visit,
    ):
        connect(module, port)
        page = visit.page
        page.get_by_label("Your company").fill("<s>Acme</s> & Sons")
        page.get_by_role("button", name="Sign up").click()

        page.get_by_label("Your question").wait_for(timeout=120_000)  # the page reloads by itself
        assert page.locator("h1").inner_text() == "<s>Acme</s> & Sons"
        page.get_by_label("Your question").fill("Is it <i>there</i>?")
        page.get_by_role("button", name="Ask").click()
        expect(page.locator("#answer")).to_have_text("This is the sandbox.")
        expect(page.locator("blockquote")).to_have_text("Is it <i>there</i>?")

        def shows(text: str) -> bool:
            page.goto(address)
            return text in page.locator("body").inner_text()

        (key,) = stand.issued()
        stand.sandbox.account.spend(key, 2.0)
        eventually(lambda: shows("Left: $5.00"), "what is left")
        page.get_by_role("button", name="Upgrade to pro").click()
        expect(page.get_by_text("Your plan: pro.")).to_be_visible()
        eventually(lambda: shows("Left: $48.00"), "what is left of the new plan")
        page.get_by_role("button", name="Cancel at the end of the month").click()
        expect(page.get_by_text("then free")).to_be_visible()
        assert ended(daemon)[0] == 0

        stand.call("run", "--once")
        assert stand.issued()[key]["limit"] == 50, "it is paid until the end of the month"
        monkeypatch.setattr(SystemClock, "now", lambda _: stand.times())
        stand.times.shift = timedelta(days=32)
        stand.call("run", "--once")
        assert stand.issued()[key]["limit"] == 7
