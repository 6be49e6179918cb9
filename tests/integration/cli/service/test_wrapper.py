"""The hardened service's wrapper, with stand-ins for systemd's commands."""

import os
import subprocess

from tests.support.paths import ROOT

WRAPPER = ROOT / "deploy/systemd/rotator-admin"


def test_the_unit_s_description_has_no_argument(tmp_path) -> None:
    """By default it is the command line, which systemd writes to the journal."""
    for name, script in (("systemctl", "exit 1"), ("systemd-run", 'printf "%s\\n" "$@"')):
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
    result = subprocess.run(
        ["/bin/sh", WRAPPER, "keys", "--proxy", "http://ada:hunter2@127.0.0.1:1"],
        env={"PATH": f"{tmp_path}:{os.defpath}"},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=True,
    )
    (description,) = (line for line in result.stdout.splitlines() if "--description=" in line)
    assert "hunter2" not in description
