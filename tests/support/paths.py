"""Locations that tests read from. No test reads a file outside the repository."""

import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
"""The root of the repository."""

EXECUTABLE = Path(sys.executable).with_name("rotator")
"""The `rotator` executable that is installed next to this Python interpreter."""
