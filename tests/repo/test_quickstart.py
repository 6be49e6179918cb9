"""The commands of docs/quickstart.md work as they are pasted, against the sandbox."""

from __future__ import annotations

import hashlib
import os
import re
import subprocess

import pytest

from rotator.core.reasons import Reason
from tests.support.paths import EXECUTABLE, ROOT
from tests.support.stand import FIELD

PAGE = (ROOT / "docs" / "quickstart.md").read_text(encoding="utf-8")

FAKE_PROGRAMS = {
    # `init` must use the sandbox. Without a terminal, it takes the management key from a variable.
    "rotator": '[ "$1" = init ] && set -- "$@" --base-url "$SANDBOX_URL"\nexec "$ROTATOR" "$@"',
    "crontab": '[ "$1" = -l ] && exit 1\ncat > ~/crontab',
}


@pytest.mark.slow
def test_quickstart_leads_from_a_file_to_scheduled_rotation(embedded):
    home, key = embedded.folder, embedded.make_key()
    for folder in ("bin", "billing"):
        (home / folder).mkdir(0o755)
    for name, script in FAKE_PROGRAMS.items():
        (home / "bin" / name).write_text(f"#!/bin/sh\n{script}\n")
        (home / "bin" / name).chmod(0o755)
    (home / "billing" / ".env").write_text(f"{FIELD}={key}\n")
    environment = {
        "HOME": str(home),
        "PATH": f"{home / 'bin'}:{os.environ['PATH']}",
        "ROTATOR": str(EXECUTABLE),
        "PYTHONPATH": str(ROOT),
        "SANDBOX_URL": embedded.sandbox.openrouter_url,
        "OPENROUTER_MANAGEMENT_KEY": embedded.sandbox.management_key,
    }

    def run(script, options="-ec"):
        result = subprocess.run(
            ["bash", options, script],
            cwd=home,
            env=environment,
            input="",
            capture_output=True,
            text=True,
            check=False,
        )
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout

    install, init, rotate, schedule = re.findall(
        r"^```sh\n(.*?)^```$", PAGE, re.DOTALL | re.MULTILINE
    )
    assert install == "pipx install .\n"  # not run: the tests install the package with uv and pip
    printed = run(init)
    lines = re.findall(r"\| `([^`]*/home/you[^`]*)`", PAGE)
    lines = [line.replace("/home/you", str(home)) for line in lines]
    assert len(lines) == 4
    assert [line for line in lines if line not in printed] == []
    (home / "billing" / ".env").write_text("")
    run(rotate)
    new_key = run(f"{lines[-1]}; printenv {FIELD}").strip()
    assert new_key != key
    assert embedded.sandbox.account.works(hashlib.sha256(new_key.encode()).hexdigest())
    run(schedule, "-c")  # `crontab -l` fails if there is no crontab yet
    run((home / "crontab").read_text().split(maxsplit=5)[5])
    assert Reason.NOT_SWITCHED.meaning in PAGE
