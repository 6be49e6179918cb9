"""``make pictures``: regenerate the manual's screenshots and the README's sample output.

The screenshots show the real status page in Chromium. Its targets are samples that went through the
real planner, because a running daemon would need weeks to have keys of these ages. The spending is
that of ``rotator sandbox --sample-spending``.
"""

import json
import sys
import textwrap
from pathlib import Path
from tempfile import TemporaryDirectory

from rotator.cli.common.standalone import MANAGEMENT_KEY_ENV_VAR
from rotator.sandbox.samples import write_sample_env_file
from rotator.sandbox.server import Sandbox
from tests.e2e.browser.conftest import launch_chromium
from tests.e2e.browser.visits import serving, visiting
from tests.support.docs.readme import abridge_event
from tests.support.docs.sample_output import hide_home, run_on_terminal, write_sample_output
from tests.support.samples.builders import DAY, HOUR
from tests.support.samples.fleets import (
    Sample,
    add_unhealthy_target,
    fleet,
    healthy_snapshot,
)
from tests.support.samples.spending import spending_state

ROOT = Path(__file__).parents[3]
ROTATOR = (sys.executable, "-m", "rotator")


def build_healthy_fleet() -> Sample:
    """Return three services at different stages of a rotation."""
    sample = Sample()
    for number, age in ((0, 6 * HOUR), (1, 3 * DAY), (3, 21 * DAY)):
        sample.add(healthy_snapshot(number, age=age))
    return sample


def build_fleet_with_problem() -> Sample:
    """Return four services, one of which needs attention."""
    sample = build_healthy_fleet()
    add_unhealthy_target(sample, 2)
    return sample


def write_screenshots(directory: Path) -> None:
    """Write the screenshots. Each ends below a whole row, card or legend."""
    healthy = build_healthy_fleet()
    with_problem = build_fleet_with_problem()
    pictures = (
        ("page-rotations", healthy, "desktop", "light", ".legend"),
        ("page-desktop", healthy, "desktop", "light", ".spenders"),
        ("page-dark", with_problem, "desktop", "dark", ".spenders"),
        ("page-phone", Sample(), "phone", "light", ".spender >> nth=2"),
        ("page-thousand", fleet(1000, bad=140, busy=True), "desktop", "light", ".card >> nth=1"),
    )
    with launch_chromium() as browser:
        for name, sample, width, scheme, last_element in pictures:
            state = {**spending_state(sample.targets), "warn_unmanaged_keys": not sample.targets}
            if name == "page-rotations":
                state = {}  # The README's picture is about rotations, so it has no spending.
            with (
                serving(sample, **state) as address,
                visiting(browser, address, width=width, scheme=scheme) as visit,
            ):
                box = visit.page.locator(last_element).bounding_box()
                size = {
                    **visit.page.viewport_size,
                    "height": box["y"] + box["height"] + (16 if last_element == ".legend" else 1),
                }
                path = directory / f"{name}.png"
                visit.page.screenshot(path=path, full_page=True, clip={"x": 0, "y": 0, **size})
                print(f"wrote {path.relative_to(ROOT)}")


def build_environment(home: Path, sandbox: Sandbox) -> dict[str, str]:
    return {
        "HOME": str(home),
        "PYTHONPATH": str(ROOT),
        "TERM": "xterm",
        MANAGEMENT_KEY_ENV_VAR: sandbox.management_key,
    }


def record_rotation() -> str:
    """Follow the README's quickstart against the sandbox, and return the rotation's output.

    The only edit is that the temporary home directory is written as ``~``.
    """
    with TemporaryDirectory() as temporary, Sandbox() as sandbox:
        home = Path(temporary).resolve()
        application = home / "billing"
        application.mkdir()
        write_sample_env_file(sandbox, home).rename(application / ".env")
        environment = build_environment(home, sandbox)
        options = ["--yes", "--restart", "true", "--base-url", sandbox.openrouter_url]
        run_on_terminal([*ROTATOR, "add", ".env", *options], application, environment)
        output = run_on_terminal([*ROTATOR, "rotate", "billing"], application, environment)
    return hide_home(output, home)


def record_audit_event() -> str:
    """Rotate a key in the sandbox's Vault, and return the event of the new key's creation."""
    with TemporaryDirectory() as temporary, Sandbox() as sandbox:
        home = Path(temporary).resolve()
        key = sandbox.account.create_key(f"Bearer {sandbox.management_key}", {"name": "billing"})
        sandbox.vault.write("apps/billing", {"OPENROUTER_API_KEY": key["key"]})
        environment = {
            **build_environment(home, sandbox),
            "VAULT_ADDR": sandbox.vault_url,
            "VAULT_TOKEN": sandbox.vault_token,
        }
        run_on_terminal(
            [*ROTATOR, "init", "--yes", "--base-url", sandbox.openrouter_url], home, environment
        )
        run_on_terminal([*ROTATOR, "run", "--once", "--force"], home, environment)
        lines = (home / "audit.jsonl").read_text().splitlines()
    *_, outcome = (event for event in map(json.loads, lines) if event["event"] == "key.create")
    # Lines are broken only between fields, so that the sample stays valid JSON.
    text = json.dumps(abridge_event(outcome), separators=(", ", ":"))
    return textwrap.fill(text, 96, subsequent_indent=" ", break_on_hyphens=False)


if __name__ == "__main__":
    write_screenshots(ROOT / "docs" / "images")
    rotation = f"```text\n$ rotator rotate billing\n{record_rotation()}\n```\n"
    write_sample_output(ROOT / "README.md", "rotation", rotation)
    write_sample_output(ROOT / "README.md", "audit", f"```json\n{record_audit_event()}\n```\n")
