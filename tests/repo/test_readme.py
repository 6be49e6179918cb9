"""The README's quickstart is an excerpt of the full quickstart, whose commands other tests run."""

from __future__ import annotations

import pytest

from tests.deployment.guides import blocks


@pytest.mark.parametrize("section", ["Install", "Quickstart"])
def test_the_readme_shows_only_commands_of_the_quickstart(section: str) -> None:
    shown = blocks("../README.md", section)
    assert shown
    assert [block for block in shown if block not in blocks("quickstart.md")] == []
