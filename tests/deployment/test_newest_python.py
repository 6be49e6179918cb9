"""The wheel works on the newest Python, with the dependencies that `pipx` would choose today."""

import subprocess
import sys
from pathlib import Path

from tests.support.paths import ROOT
from tests.support.programs import find_program


def test_the_wheel_rotates_a_key_in_the_embedded_store_on_the_newest_python(embedded, tmp_path):
    uv, prefix = Path(sys.executable).with_name("uv"), tmp_path / "venv"
    build = [sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", tmp_path]
    subprocess.run(build, cwd=ROOT, check=True)
    subprocess.run([uv, "venv", "--python", find_program("python"), prefix], check=True)
    wheel = next(tmp_path.glob("*.whl"))
    subprocess.run([uv, "pip", "install", "--python", prefix, wheel], check=True)

    first = embedded.make_key()
    embedded.put(first)
    result = subprocess.run(
        [prefix / "bin/rotator", "--config", embedded.path, "rotate", "billing-api"],
        # A deprecation is the only notice that the next Python release will break rotator.
        env={**embedded.environment, "PYTHONWARNINGS": "error::DeprecationWarning"},
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    assert embedded.value() != first
    assert embedded.works(embedded.value())
