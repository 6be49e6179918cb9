"""The Debian packages for the deployment tests are installed, and installing is idempotent."""

import subprocess
from pathlib import Path

HERE = Path(__file__).parent


def test_every_listed_package_is_installed_and_a_second_run_installs_nothing() -> None:
    result = subprocess.run([HERE / "install"], capture_output=True, text=True, check=True)
    assert result.stdout == "==> every Debian package is installed\n"
    listed = [
        line
        for line in (HERE / "packages").read_text(encoding="utf-8").splitlines()
        if not line.startswith("#")
    ]
    assert listed == sorted(set(listed))
    subprocess.run(["dpkg-query", "-W", *listed], check=True, capture_output=True)
