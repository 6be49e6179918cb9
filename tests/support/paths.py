"""Locations that tests read from. No test reads a file outside the repository."""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
"""The root of the repository."""
