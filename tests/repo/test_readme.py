"""The README's quickstart is an excerpt of the full quickstart, whose commands other tests run."""

from __future__ import annotations

from tests.deployment.guides import blocks


def test_the_readme_shows_the_three_commands_of_the_quickstart() -> None:
    install, add, _, schedule, _ = blocks("quickstart.md")
    assert blocks("../README.md", "Quickstart") == [install + add + schedule]
