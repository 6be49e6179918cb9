"""The status page in a real browser: no CSP violation, console message or horizontal scrolling."""

import re
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any, Literal

import pytest
from playwright.sync_api import Browser, expect

from rotator.core.monitoring.incidents import Incident
from rotator.core.spending.budget_usage import BudgetUsage
from rotator.daemon.controller.state import DaemonState, Outage
from rotator.web import page as page_module
from tests.e2e.browser.visits import FIND_GREEN, WIDTHS, serving, visiting
from tests.support.fakes.clock import FakeClock
from tests.support.samples.builders import DAY, HOUR, NOW
from tests.support.samples.fleets import (
    Sample,
    add_unhealthy_target,
    digest,
    fleet,
    healthy_snapshot,
    with_customers,
)
from tests.support.samples.spending import spending_state

REFRESH_MS = page_module.REFRESH_SECONDS * 1000

FIND_OVERFLOW = """() => {
  const seen = [];
  for (const each of document.querySelectorAll('h1, h2, h3, p, dd, code, .name, .next, .badge')) {
    const box = each.getBoundingClientRect();
    if (box.width && (box.left < -1 || box.right > innerWidth + 1)) seen.push(each.textContent);
  }
  return seen;
}"""
"""A script that returns the texts that extend beyond the window."""

FIND_OVERLAPS = """() => {
  const lines = [], seen = [], walker = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
  while (walker.nextNode()) {
    const node = walker.currentNode, range = new Range();
    if (!node.data.trim() || node.parentElement.closest('.label')) continue;
    range.selectNodeContents(node);
    const frame = (node.parentElement.closest('li, article, section') || document.body).getBoundingClientRect();
    for (const box of range.getClientRects()) {
      if (box.left < frame.left - 1 || box.right > frame.right + 1) seen.push([node.data, 'is cut off']);
      const margin = box.height / 4;
      for (const [other, text] of lines)
        if (box.left + 1 < other.right && other.left + 1 < box.right && box.top + margin < other.bottom && other.top + margin < box.bottom)
          seen.push([node.data, text]);
      lines.push([box, node.data]);
    }
  }
  return seen;
}"""
"""A script that returns the texts that cover each other, or extend beyond their row or card."""

DAEMON_PROBLEMS: dict[str, Any] = {
    "key_refused": "openrouter list keys: 401, the management key is not accepted",
    "reload_error": 'config.toml:31: policy.standard.evry: unknown key, did you mean "every"?',
    "resync_error": "openrouter list keys: 401",
    "hanging": True,
    "key_expires_at": NOW + 3 * DAY,
}
"""Every problem that the daemon's state can report."""

FLEETS: dict[str, Callable[[], Sample]] = {
    "none": lambda: fleet(0),
    "one": lambda: fleet(1),
    "one-wrong": lambda: fleet(1, bad=1),
    "thirty": lambda: fleet(30, busy=True),
    "thirty-some-wrong": lambda: with_customers(fleet(30, bad=3, busy=True), 5),
    "thirty-wrong": lambda: fleet(30, bad=30),
    "thousand": lambda: fleet(1000, busy=True),
    "thousand-wrong": lambda: fleet(1000, bad=1000),
}


@pytest.mark.parametrize(
    ("width", "scheme"),
    [
        ("phone", "dark"),
        ("desktop", "light"),
        pytest.param("phone", "light", marks=pytest.mark.full),
        pytest.param("desktop", "dark", marks=pytest.mark.full),
    ],
)
@pytest.mark.parametrize("name", list(FLEETS))
def test_the_page_causes_no_console_messages_and_fits_the_window(
    name: str,
    width: str,
    scheme: Literal["light", "dark"],
    browser: Browser,
    tmp_path: Path,
) -> None:
    with (
        serving(FLEETS[name](), **(DAEMON_PROBLEMS if name == "thirty-wrong" else {})) as address,
        visiting(browser, address, width=width, scheme=scheme, scripts=True) as visit,
    ):
        assert visit.messages == []
        assert set(visit.statuses.values()) == {200}
        inside = visit.page.evaluate("[document.documentElement.scrollWidth, window.innerWidth]")
        assert inside[0] <= inside[1]
        assert visit.page.evaluate(FIND_OVERFLOW) == []
        picture = visit.page.screenshot(path=tmp_path / "page.png")
        assert len(picture) > 5000


@pytest.mark.parametrize("width", list(WIDTHS))
def test_the_spending_and_its_table_fit_the_window(width: str, browser: Browser) -> None:
    with (
        serving(fleet(0), warn_unmanaged_keys=True, **spending_state()) as address,
        visiting(browser, address, width=width, scripts=True) as visit,
    ):
        page = visit.page
        page.get_by_role("link", name="Show as a table").click()
        page.get_by_role("table").wait_for()
        page.wait_for_load_state()
        assert visit.messages == []
        expect(page.get_by_role("link", name="Hide the table")).to_be_in_viewport()
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")
        assert page.evaluate(FIND_OVERFLOW) == []


@pytest.mark.parametrize("width", list(WIDTHS))
def test_the_text_follows_the_browsers_font_size_without_overlapping(width, browser) -> None:
    sample = with_customers(fleet(8, bad=4, busy=True), 2)
    measure = """() => [...document.querySelectorAll('h2, p, dd, .name, .spent, svg text')]
      .map(each => parseFloat(getComputedStyle(each).fontSize))"""
    with (
        serving(sample, **spending_state(sample.targets)) as address,
        visiting(browser, address, width=width, scripts=True) as visit,
    ):
        page = visit.page
        session = page.context.new_cdp_session(page)
        smallest = min(page.evaluate(measure))
        for factor in (1, 1.5, 2):
            session.send("Page.setFontSizes", {"fontSizes": {"standard": int(16 * factor)}})
            page.reload()
            assert min(page.evaluate(measure)) == pytest.approx(smallest * factor, abs=0.1)
            assert page.evaluate(FIND_OVERLAPS) == [], factor
            assert page.evaluate("document.documentElement.scrollWidth <= innerWidth"), factor


@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_nothing_is_green_while_the_store_is_unavailable(
    scheme: Literal["light", "dark"], browser: Browser
) -> None:
    for outage in (None, Outage(NOW, "Vault is sealed")):
        with (
            serving(FLEETS["thirty-some-wrong"](), outage=outage) as address,
            visiting(browser, address, scheme=scheme, scripts=True) as visit,
        ):
            assert bool(visit.page.locator("main").evaluate(FIND_GREEN)) is (outage is None)


def test_problems_are_visible_without_scrolling(browser: Browser) -> None:
    """The headline, the counts and the first target are inside the window."""
    with serving(FLEETS["thirty-some-wrong"]()) as address:
        for width, (_, height) in WIDTHS.items():
            with visiting(browser, address, width=width) as visit:
                for selector in ("h1", ".shares", ".chip", "article h3"):
                    box = visit.page.locator(selector).first.bounding_box()
                    assert box is not None
                    assert box["y"] + box["height"] <= height, (selector, width)


def serve_outages_after_incidents():
    """Serve three outages, a failing rotation and a key in its drain, after two incidents."""
    sample = fleet(12)
    for number in (0, 56, 112, 1):
        add_unhealthy_target(sample, number)
    sample.add(healthy_snapshot(3, age=DAY + HOUR / 4))
    state = sample.state(FakeClock(NOW))
    state.context.fleet.incidents.latest = tuple(
        Incident(target.name, target.secret.path, NOW - HOUR, "Its key was deleted, and replaced.")
        for target in list(sample.targets.values())[4:6]
    )
    return serving(sample, state)


@pytest.mark.parametrize("width", list(WIDTHS))
def test_what_is_down_comes_before_past_incidents(width: str, browser: Browser) -> None:
    with (
        serve_outages_after_incidents() as address,
        visiting(browser, address, width=width) as visit,
    ):
        page = visit.page
        expect(page.locator("h1")).to_have_text(
            "Outage: billing-agent, billing-api, billing-summaries-2"
        )
        expect(page.locator("article h3").first).to_be_in_viewport()
        heading = page.get_by_role("heading", name="Past incidents")
        assert page.locator("article").last.bounding_box()["y"] < heading.bounding_box()["y"]
        expect(page.get_by_role("list", name="Past incidents").locator("li")).to_have_count(2)
        expect(page.locator("article").last).to_contain_text("Next retry in 9m")
        draining = page.locator("li.row", has_text="mobile-api")
        expect(draining).to_contain_text(re.compile("until at least .+, last used 35m ago"))


@pytest.mark.parametrize("text", ["100", "C10", "customers/100"])
def test_a_search_puts_the_exact_customer_first_with_its_limit(text: str, browser: Browser) -> None:
    sample = fleet(1)
    sample.add(healthy_snapshot(2, name="app-c10-100"))
    exact = f"customers/{text.lower().rpartition('/')[2]}"
    names = [*(f"{exact}{number}" for number in range(60)), exact.replace("/", "/0"), exact]
    for name in names:
        sample.add(healthy_snapshot(1, name=name))
    sample.unreachable(sample.targets[names[0]], "vault: no route")
    usage = dict.fromkeys(names, BudgetUsage(100, 100, 500, "monthly"))
    usage[exact] = BudgetUsage(0, 0, 25, "monthly")
    with serving(sample, budget_usage=usage) as address, visiting(browser, address) as visit:
        page = visit.page
        page.get_by_role("searchbox").fill(text)
        page.get_by_role("button", name="Find").click()
        expect(page.locator(".name").first).to_have_text(exact)
        expect(page.locator("li.row").first.get_by_text("of $25")).to_be_in_viewport()
        expect(page.locator(".spender .name").first).to_have_text(exact)
        expect(page.locator(".spender").first).to_contain_text("of $25")


def test_filters_search_and_pagination_work_without_javascript(browser: Browser) -> None:
    with serving(FLEETS["thousand"]()) as address, visiting(browser, address) as visit:
        page = visit.page
        page.get_by_role("link", name="Next →").click()
        assert page.url.endswith("/?page=2#targets")
        page.locator(".chip", has_text="held").click()
        assert page.url.endswith("/?state=held")
        page.wait_for_load_state()  # a click returns once the next page begins to arrive
        assert page.locator(".row").count() == 50
        page.get_by_role("searchbox").fill("billing-agent-2")
        page.get_by_role("button", name="Find").click()
        assert "q=billing-agent-2" in page.url
        page.wait_for_load_state()
        assert page.locator(".row .name").all_inner_texts()[0].startswith("billing-agent-2")
        page.get_by_role("link", name="Show all").click()
        assert page.url == address
        assert visit.messages == []


def test_the_content_security_policy_blocks_scripts_and_inline_styles(browser: Browser) -> None:
    with (
        serving(FLEETS["one"]()) as address,
        visiting(browser, address, scripts=True) as visit,
    ):
        visit.page.evaluate(
            """() => {
              const made = document.createElement('script');
              made.textContent = 'document.title = "acted"';
              document.head.append(made);
              const foreign = document.createElement('script');
              foreign.src = 'data:text/javascript,document.title = "acted"';
              document.head.append(foreign);
              document.body.setAttribute('style', 'display: none');
            }"""
        )
        assert visit.page.title() != "acted"
        assert visit.page.locator("h1").is_visible()
        assert sum("Content Security Policy" in message for message in visit.messages) == 3


def break_first_target(sample: Sample, state: DaemonState) -> None:
    first = next(iter(sample.targets.values()))
    sample.unreachable(first, "vault: no route to host")
    state.registry.record_report(first, sample.reports[first.name], DAY)
    state.clock.advance(timedelta(seconds=1))


@pytest.mark.parametrize("anchor", ["", "#targets"])
def test_the_page_refreshes_itself_without_javascript(
    anchor: str, browser: Browser, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(page_module, "REFRESH_SECONDS", 1)
    sample = fleet(2)
    state = sample.state(FakeClock(NOW))
    with serving(sample, state) as address, visiting(browser, address + anchor) as visit:
        assert visit.page.locator("h1").inner_text() == "All 2 targets are healthy"
        break_first_target(sample, state)
        visit.page.get_by_text("1 of 2 targets needs attention").wait_for()


def test_a_refresh_keeps_the_search_text_and_the_focus(browser: Browser) -> None:
    sample = fleet(60)
    state = sample.state(FakeClock(NOW))
    with (
        serving(sample, state) as address,
        visiting(browser, address, scripts=True, fake_timers=True) as visit,
    ):
        page = visit.page
        page.get_by_role("searchbox").press_sequentially("bng")
        page.keyboard.press("ArrowLeft")
        page.keyboard.press("ArrowLeft")
        state.reload_error = "a notice appears above the search box"
        page.clock.fast_forward(REFRESH_MS)
        expect(page).to_have_title("The last configuration reload failed \N{EN DASH} prod")
        page.keyboard.type("illi")
        expect(page.get_by_role("searchbox")).to_have_value("billing")

        page.get_by_role("link", name="Next →").focus()
        break_first_target(sample, state)
        page.clock.fast_forward(REFRESH_MS)
        expect(page.locator("h1")).to_have_text("1 of 60 targets needs attention")
        expect(page.get_by_role("link", name="Next →")).to_be_focused()
        expect(page.locator(".card svg.life, .row svg.life")).to_have_count(50)
        assert visit.messages == []


def test_the_page_stops_claiming_health_while_the_daemon_hangs(browser: Browser) -> None:
    with (
        serving(fleet(3)) as address,
        visiting(browser, address, scripts=True, fake_timers=True) as visit,
    ):
        page = visit.page
        expect(page.get_by_role("alert")).to_be_hidden()
        page.route(address, lambda _: None)  # The request gets no response.
        with page.expect_request(address):
            page.clock.fast_forward(REFRESH_MS)
        page.clock.fast_forward(REFRESH_MS - 5000)
        expect(page.get_by_role("alert")).to_contain_text("since 2026-06-10 12:00:00 UTC")
        expect(page.locator("h1")).to_be_hidden()
        expect(page).to_have_title("This page is out of date")
        assert page.locator("main").evaluate(FIND_GREEN) == []

        page.unroute(address)
        page.clock.fast_forward(REFRESH_MS)
        expect(page.locator("h1")).to_be_visible()
        expect(page.get_by_role("alert")).to_be_hidden()
        expect(page).to_have_title("All 3 targets are healthy \N{EN DASH} prod")


def test_without_javascript_a_page_expires_within_two_refreshes(browser: Browser) -> None:
    with serving(fleet(3)) as address, visiting(browser, address) as visit:
        for age, is_expired in ((REFRESH_MS + 5000, False), (2 * REFRESH_MS, True)):
            visit.page.evaluate("age => { document.getAnimations()[0].currentTime = age }", age)
            assert visit.page.get_by_role("alert").is_visible() is is_expired
            assert visit.page.locator("h1").is_visible() is not is_expired


def test_each_part_of_the_legend_fits_one_line_on_a_desktop(browser: Browser) -> None:
    with serving(fleet(1)) as address, visiting(browser, address) as visit:
        entries = visit.page.locator(".legend li").all()
        assert len({entry.bounding_box()["y"] for entry in entries}) == 2


def test_a_phone_shows_the_keys_as_text_and_fits_a_long_search(browser: Browser) -> None:
    sample = Sample()
    sample.add(healthy_snapshot(0, age=6 * HOUR))
    with serving(sample) as address, visiting(browser, address, width="phone") as visit:
        page = visit.page
        text = page.locator(".row").inner_text()
        assert f"{digest('billing-api')[:12]} 6h old" in text
        assert f"{digest('billing-api before')[:12]} grace until 11 Jun 06:00" in text
        page.goto(f"{address}?q={'w' * 70}")
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")


def test_a_click_or_a_search_keeps_a_spenders_figures_in_view(browser: Browser) -> None:
    sample = with_customers(fleet(3), 120)
    usage = {name: BudgetUsage(number) for number, name in enumerate(sample.targets)}
    with serving(sample, budget_usage=usage) as address, visiting(browser, address) as visit:
        page = visit.page
        page.locator(".spender").get_by_role("link", name="customers/c1120").click()
        expect(page.locator(".spender .month")).to_have_text(["$122.00 this month"])
        expect(page.locator(".spender")).to_be_in_viewport()
        page.get_by_role("searchbox").fill("BILLING-API")
        page.get_by_role("button", name="Find").click()
        expect(page.locator(".spender .month")).to_have_text(["$0.00 this month"])

        page.get_by_role("link", name="Show all", exact=True).click()
        page.get_by_role("link", name="Show all 123 spenders").click()
        for _ in range(2):
            page.get_by_role("navigation", name="Spenders").get_by_text("Next →").click()
        expect(page.locator(".spender .name")).to_have_text(list(sample.targets)[22::-1])


def test_a_chip_lists_what_it_counts_and_the_search_keeps_each_filter(browser: Browser) -> None:
    with (
        serving(with_customers(fleet(12, bad=4), 5)) as address,
        visiting(browser, address) as visit,
    ):
        page = visit.page
        for count in (8, 5):
            page.get_by_role("link", name=f"{count} ok").click()
            expect(page.locator(".row")).to_have_count(count)
        page.goto(f"{address}?why=unavailable")
        page.get_by_role("searchbox").fill("api")
        page.get_by_role("button", name="Find").click()
        expect(page.locator(".filter")).to_contain_text("unavailable “api”")
        expect(page.locator(".card, .row")).to_have_count(2)


def test_the_page_is_accessible_to_screen_readers(browser: Browser) -> None:
    """The page has a main landmark, one top-level heading, and a label for each image."""
    with (
        serving(FLEETS["thirty-some-wrong"]()) as address,
        visiting(browser, address, scripts=True) as visit,
    ):
        page = visit.page
        assert page.locator("h1").count() == 1
        assert page.locator("main").count() == 1
        assert page.locator("html").get_attribute("lang") == "en"
        for picture in page.locator("svg[role=img]").all():
            assert picture.get_attribute("aria-label")
