"""Run the commands that the documentation shows."""

import os
import re
import shlex

from click.testing import Result

from tests.support.command_line import run_cli
from tests.support.paths import ROOT
from tests.support.stand import Stand

APPLICATION_COMMANDS = re.findall(
    r"^\|.*?\| `(rotator add [^`]+)`",
    (ROOT / "docs" / "applications.md").read_text(encoding="utf-8"),
    re.MULTILINE,
)


def run(stand: Stand, line: str, *, given: str = "", code: int = 0, **placeholders: str) -> Result:
    """Run one rotator command without its output redirection, and check its exit code.

    `given` is the input for prompts. The command must not name a path outside the stand's directory.
    """
    program, *words = shlex.split(re.split(r" 2?> ", line)[0], comments=True)
    assert program == "rotator"
    values = {"NAME": "billing-api", "CUSTOMER": "acme", "GROUP": "customers"} | placeholders
    words = ["/".join(values.get(part, part) for part in word.split("/")) for word in words]
    assert all(word.startswith(str(stand.folder)) for word in words if word.startswith(("/", "~")))
    if "--key-file" in words:  # the command ignores the configuration, and so the sandbox's address
        words += ["--base-url", stand.sandbox.openrouter_url]
    result = run_cli("--config", stand.path, *words, stdin=given)
    assert result.exit_code == code, (line, result.output)
    return result


def confirm_at_a_terminal(monkeypatch) -> str:
    """Make commands ask for confirmation, and return the input that confirms."""
    monkeypatch.setattr(os, "isatty", lambda _: True)
    return "y\n" * 2  # some commands ask twice
