"""The commands behind the manual's generated output run, and still print that output."""

import re

import pytest

from tests.repo.transcripts import RECORDERS, format_block, record_vault_page
from tests.support.docs.readme import abridge_log
from tests.support.docs.sample_output import read_sample_output
from tests.support.paths import ROOT

VARYING = re.compile(
    r"\b[0-9a-f]{8,12}\b"  # a hash, or a random suffix
    r"|\b(\d+[smhd] ?)+\b"  # a duration
    r"|\d+(,\d+)*"
    r"|\b[A-Z][a-z]+day\b"
)


def mask(text: str) -> str:
    """Return a text without line breaks, and without the values that differ between two runs."""
    return " ".join(VARYING.sub(" # ", text).split())


@pytest.mark.slow
def test_the_trial_on_the_vault_page_prints_each_line_that_is_shown() -> None:
    """On a busy machine, the daemon can log in another order, or begin a second rotation.

    It can also wake after the one second of `quiet_for`, and then has no such wait to log.
    """
    shown = read_sample_output(ROOT / "docs/vault.md")
    printed = record_vault_page()
    assert shown.keys() == printed.keys()
    for name, output in printed.items():
        lines = {mask(line) for line in format_block(output).splitlines()}
        expected = [line for line in shown[name].splitlines() if "quiet_for" not in line]
        missing = [line for line in expected if mask(line) not in lines]
        assert missing == [], f"run `make transcripts`, because the output is now:\n{output}"
    for event in ("key.create", "secret.publish", "grace until", "key.disable", "key.delete"):
        assert event in shown["audit"]
    requests = [line.split() for line in printed["application"].splitlines()]
    assert {words[1] for words in requests} == {"succeeded"}
    existing_key, new_key, *_ = (words[-1] for words in requests)
    assert f"deleted old key {existing_key}" in printed["daemon"]
    assert f"now serves key {new_key}" in printed["daemon"]


def test_the_log_in_the_readme_is_an_excerpt_of_the_trial() -> None:
    log = read_sample_output(ROOT / "docs/vault.md")["daemon"]
    assert read_sample_output(ROOT / "README.md")["log"] == format_block(abridge_log(log))


@pytest.mark.slow
@pytest.mark.parametrize("page", ["backup.md", "runbook.md"])
def test_the_commands_print_the_output_that_is_shown(page: str) -> None:
    shown = {name: mask(block) for name, block in read_sample_output(ROOT / "docs" / page).items()}
    printed = {name: mask(format_block(output)) for name, output in RECORDERS[page]().items()}
    assert shown == printed, "run `make transcripts`"
