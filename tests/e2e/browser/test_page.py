"""The status page in a real browser: no CSP violation, console message or horizontal scrolling."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any, Literal

import pytest
from playwright.sync_api import Browser

from rotator.daemon.controller.state import Outage
from tests.e2e.browser.visits import WIDTHS, serving, visiting
from tests.support.fakes.clock import FakeClock
from tests.support.samples.builders import DAY, NOW
from tests.support.samples.fleets import Sample, fleet, with_customers
from tests.support.samples.spending import spending_state

FIND_OVERFLOW = """() => {
  const seen = [];
  for (const each of document.querySelectorAll('h1, h2, h3, p, dd, code, .name, .next, .badge')) {
    const box = each.getBoundingClientRect();
    if (box.width && (box.left < -1 || box.right > innerWidth + 1)) seen.push(each.textContent);
  }
  return seen;
}"""
"""A script that returns the texts that extend beyond the window."""

FIND_GREEN = """() => [...document.querySelectorAll('main *')].filter(each => {
  const style = getComputedStyle(each);
  return [style.color, style.backgroundColor, style.fill].some(color => {
    const [red, green, blue] = (color.match(/\\d+/g) || []).map(Number);
    return green > Math.max(red, blue);
  });
}).map(each => each.outerHTML)"""
"""A script that returns the elements whose text, background or fill is green."""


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
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")
        assert page.evaluate(FIND_OVERFLOW) == []


@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_nothing_is_green_while_the_store_is_unavailable(
    scheme: Literal["light", "dark"], browser: Browser
) -> None:
    for outage in (None, Outage(NOW, "Vault is sealed")):
        with (
            serving(FLEETS["thirty-some-wrong"](), outage=outage) as address,
            visiting(browser, address, scheme=scheme, scripts=True) as visit,
        ):
            assert bool(visit.page.evaluate(FIND_GREEN)) is (outage is None)


def test_problems_are_visible_without_scrolling(browser: Browser) -> None:
    """The headline, the counts and the first target are inside the window."""
    with serving(FLEETS["thirty-some-wrong"]()) as address:
        for width, (_, height) in WIDTHS.items():
            with visiting(browser, address, width=width) as visit:
                for selector in ("h1", ".shares", ".chip", "article h3"):
                    box = visit.page.locator(selector).first.bounding_box()
                    assert box is not None
                    assert box["y"] + box["height"] <= height, (selector, width)


def test_filters_search_and_pagination_work_without_javascript(browser: Browser) -> None:
    with serving(FLEETS["thousand"]()) as address, visiting(browser, address) as visit:
        page = visit.page
        page.get_by_role("link", name="Next →").click()
        assert page.url.endswith("/?page=2")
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
              document.body.setAttribute('style', 'display: none');
            }"""
        )
        assert visit.page.title() != "acted"
        assert visit.page.locator("h1").is_visible()
        assert any("Content Security Policy" in message for message in visit.messages)


def test_the_page_refreshes_itself(browser: Browser) -> None:
    sample = fleet(2)
    clock = FakeClock(NOW)
    state = sample.state(clock)
    with serving(sample, state) as address:
        from rotator.web import page as module

        before, module.REFRESH_SECONDS = module.REFRESH_SECONDS, 1
        try:
            with visiting(browser, address) as visit:
                assert visit.page.locator("h1").inner_text() == "All 2 targets are healthy"
                first = next(iter(sample.targets.values()))
                sample.unreachable(first, "vault: no route to host")
                state.registry.record_report(first, sample.reports[first.name], DAY)
                clock.advance(timedelta(seconds=1))
                visit.page.get_by_text("1 of 2 targets needs attention").wait_for()
        finally:
            module.REFRESH_SECONDS = before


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
