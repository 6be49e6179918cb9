"""Serve the status page, and open it in a browser window."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Literal

from playwright.sync_api import Browser, Request

from rotator.daemon.controller.state import DaemonState
from rotator.web.app import WebApp
from rotator.web.server import open_listener, run_server_thread
from tests.support.fakes.clock import FakeClock
from tests.support.samples.builders import NOW
from tests.support.samples.fleets import Sample, sample_recorder

WIDTHS = {"phone": (390, 844), "desktop": (1280, 900)}

FIND_GREEN = """(root) => [...root.querySelectorAll('*')].filter(each => {
  const style = getComputedStyle(each);
  return each.checkVisibility() && [style.color, style.backgroundColor, style.fill].some(color => {
    const [red, green, blue] = (color.match(/\\d+/g) || []).map(Number);
    return green > Math.max(red, blue);
  });
}).map(each => each.outerHTML)"""
"""A script that returns an element's visible descendants whose text, background or fill is green."""


@dataclass(slots=True)
class Visit:
    """A page that is open in the browser.

    Attributes:
        page: the Playwright page.
        messages: console messages, errors and policy violations.
        statuses: the HTTP status of each requested URL.
    """

    page: Any
    messages: list[str] = field(default_factory=list)
    statuses: dict[str, int] = field(default_factory=dict)


@contextmanager
def serving(
    sample: Sample, state: DaemonState | None = None, **state_options: Any
) -> Iterator[str]:
    """Serve the status page for a sample fleet, and yield its URL."""
    clock = FakeClock(NOW)
    state = state or sample.state(clock, **state_options)
    app = WebApp(state, sample_recorder(clock), host="127.0.0.1", page=True)
    with open_listener("127.0.0.1", 0) as listener, run_server_thread(app, listener):
        host, port = listener.getsockname()
        yield f"http://{host}:{port}/"


@contextmanager
def visiting(
    browser: Browser,
    address: str,
    *,
    width: str = "desktop",
    scheme: Literal["light", "dark"] = "light",
    scripts: bool = False,
    fake_timers: bool = False,
) -> Iterator[Visit]:
    """Open the page in a window of its own. With `fake_timers`, `page.clock` moves its time."""
    size = WIDTHS[width]
    context = browser.new_context(
        viewport={"width": size[0], "height": size[1]},
        color_scheme=scheme,
        java_script_enabled=scripts,
    )
    page = context.new_page()
    visit = Visit(page)
    page.on("console", lambda message: visit.messages.append(message.text))
    page.on("pageerror", lambda error: visit.messages.append(str(error)))

    def record_failure(request: Request) -> None:
        if (
            request.failure != "net::ERR_ABORTED"
        ):  # Leaving a page cancels the request for its icon.
            visit.messages.append(f"failed: {request.url}")

    page.on("requestfailed", record_failure)
    page.on("response", lambda response: visit.statuses.update({response.url: response.status}))
    if fake_timers:
        page.clock.install()
    page.goto(address, wait_until="load")
    yield visit
    context.close()
