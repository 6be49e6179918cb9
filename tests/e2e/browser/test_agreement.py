"""The status page of a real daemon says what `status` and `spend` say."""

from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta

import pytest
from playwright.sync_api import Browser, Locator, Page

from rotator.core.monitoring.incidents import INCIDENTS_DOCUMENT, Incident, encode_incidents
from rotator.daemon import account_watch
from tests.e2e.browser.visits import FIND_GREEN, serving, visiting
from tests.support.daemon.harness import running, wait_until_resynced
from tests.support.daemon.http_server import table
from tests.support.docs.shop import GROUP
from tests.support.samples.fleets import Sample
from tests.support.stand import Stand, eventually

NAMES = [f"app-{letter}" for letter in "abcdefghijkl"]
REASON = "<img src=x onerror=alert(1)> has not paid, run `rotator uninstall`"


@contextmanager
def opening(stand: Stand, browser: Browser) -> Iterator[Page]:
    """Start a daemon, and open its page once it has checked every target."""
    with running(stand) as daemon:
        wait_until_resynced(daemon)
        eventually(lambda: daemon.state.account_spending, "the spending is known")
        with (
            serving(Sample(), daemon.state) as address,
            visiting(browser, address, scripts=True) as visit,
        ):
            yield visit.page
            assert visit.messages == []


def find_row(page: Page, name: str) -> Locator:
    return page.locator(".row, .card").filter(has=page.get_by_text(name, exact=True))


def wait_for_text(page: Page, name: str, text: str) -> None:
    def shows() -> bool:
        page.reload()
        return text in find_row(page, name).inner_text()

    eventually(shows, f"{name} shows {text}", 30)


def test_the_page_agrees_with_status_and_spend(
    browser: Browser, stand: Stand, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(account_watch, "MAX_LISTING_REQUESTS_PER_MINUTE", 6000)
    account, bearer = stand.sandbox.account, f"Bearer {stand.sandbox.management_key}"
    stand.write(NAMES, daemon='resync = "1h"\nwatch = "1s"', more=table())
    stand.call("run", "--once")
    deleted, disabled, rotated, lost = NAMES[:4]
    old = {name: stand.served(name) for name in NAMES[:4]}
    for number, name in enumerate(NAMES, 1):
        account.spend(stand.served(name), number * 1.25)
    account.set_disabled(old[disabled], disabled=True)
    stand.call("rotate", disabled, rotated, lost)

    def compare_with_status(page: Page) -> None:
        status = stand.document("status")
        (incident,) = status["incidents"]
        assert incident["subject"] == deleted
        assert page.locator("h1").inner_text() == f"Recent incident: {deleted}"
        assert incident["detail"] in page.locator(".verdict.wait").inner_text()
        assert incident["detail"] in page.locator(".row.wait").inner_text()
        stages = {}
        for target in status["targets"]:
            row = find_row(page, target["name"])
            assert target["served"]["hash"][:12] in row.inner_text()
            for key in target["retiring"]:
                stages[target["name"]] = key["stage"]
                assert f"{key['hash'][:12]}\n{key['stage']}" in row.inner_text()
                assert row.locator("rect.grace").count() == (key["stage"] == "grace")
        assert stages == dict.fromkeys(old, "rejected") | {rotated: "grace"}

    with opening(stand, browser) as page:
        assert page.locator("h1").inner_text() == "All 12 targets are healthy"
        account.delete_key(bearer, old[deleted])
        account.delete_key(bearer, old[lost])
        wait_for_text(page, deleted, "Restart any application that still uses that key.")
        wait_for_text(page, deleted, "rejected")
        wait_for_text(page, lost, "rejected")
        compare_with_status(page)

    with opening(stand, browser) as page:
        compare_with_status(page)
        for name in (deleted, disabled):
            assert f"{old[name]}, rejected. The key" in stand.call("status", name).stdout
        assert "grace" not in stand.call("status", lost).stdout
        spending = stand.document("spend")["spending"]
        amounts = {
            row["name"]: f"{'at least ' if row['at_least'] else ''}${row['spent']:.2f}"
            for row in spending
        }
        assert amounts[deleted] == "at least $1.25"
        assert {
            name: find_row(page, name).locator(".cost").inner_text() for name in NAMES
        } == amounts
        page.get_by_role("link", name="All 12 targets").click()
        page.wait_for_load_state()
        assert page.locator(".spender .name").all_inner_texts() == NAMES[::-1]
        months = page.locator(".spender .month").all_text_contents()
        assert months == [f"{amounts[name]} this month" for name in NAMES[::-1]]
        total = sum(row["spent"] for row in spending)
        assert page.locator(".sum .month").text_content() == f"at least ${total:.2f} this month"


def test_the_page_follows_other_processes_and_explains_each_stop(
    browser: Browser, stand: Stand
) -> None:
    stand.write(daemon='resync = "1h"\nwatch = "1s"', more=table() + GROUP)
    stand.call("run", "--once")
    stand.call("customer", "add", "Beta-Corp", "gone", "later", "fine")
    day = f"{stand.times() + timedelta(days=40):%Y-%m-%d}"
    with opening(stand, browser) as page:
        for arguments in (
            ("suspend", "Beta-Corp", "--why", REASON),
            ("end", "gone", "--why", "has left", "--yes"),
            ("suspend", "later", "--from", day, "--why", "card expired"),
        ):
            result = stand.call("customer", *arguments)
            assert (result.exit_code, "may not show" in result.output) == (0, False)
        incident = Incident("billing-api", "secret/apps/billing-api", stand.times(), "<b>Restart.")
        stand.sandbox.vault.write(f"rotator/{INCIDENTS_DOCUMENT}", encode_incidents([incident]))
        wait_for_text(page, "billing-api", "<b>Restart.")
        wait_for_text(
            page, "customers/later", f"suspended from {day} 00:00 UTC. Reason: “card expired”"
        )
        wait_for_text(page, "customers/gone", "Reason: “has left”")
        wait_for_text(page, "customers/Beta-Corp", f"Reason: “{REASON}”")
        assert page.locator("main img, .note code").count() == 0
        for name, is_green in (("Beta-Corp", False), ("gone", False), ("fine", True)):
            assert bool(find_row(page, f"customers/{name}").evaluate(FIND_GREEN)) is is_green

        for text in ("customers/Beta-Corp", "CUSTOMERS/beta-corp", "Has Not  Paid"):
            page.goto(f"{page.url.partition('?')[0]}?q={text}")
            assert page.locator(".row .name").all_inner_texts() == ["customers/Beta-Corp"]
