"""The valid part of an invalid configuration never has defaults in place of the user's settings."""

from pathlib import Path

import pytest

from rotator.config.salvage import salvage_for_notification
from tests.support.samples.config import GOOD


def salvage(directory, lines):
    path = directory / "config.toml"
    path.write_text(f'{GOOD}\n{lines}\npath = "/srv/audit.jsonl"\n')
    return salvage_for_notification(path)


@pytest.mark.parametrize(
    "header", ["[audit", "audit]", "audit", "(audit)  # trail", "[au dit]", "[Audit", "[adit"]
)
def test_nothing_is_salvaged_if_the_header_of_a_needed_table_is_damaged(tmp_path, header):
    assert salvage(tmp_path, header) is None


@pytest.mark.parametrize(
    "damage", ["target]]", "[[targt]", "audit = ", '[[hook]]\nrun = [\n  "vault"\n  "log"]']
)
def test_damage_in_a_skipped_table_leaves_the_other_settings(tmp_path, damage):
    assert salvage(tmp_path, f"{damage}\n[audit]").audit.path == Path("/srv/audit.jsonl")
