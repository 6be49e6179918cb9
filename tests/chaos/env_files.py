"""Reads the embedded store's files without rotator's parser."""

from pathlib import Path


def read_env_file(store: Path, mount: str, path: str) -> dict[str, str]:
    """Read a secret's file as a simple application would."""
    lines = (store / mount / f"{path}.env").read_text().splitlines()
    pairs = (line.partition("=") for line in lines)
    return {name: value.strip("'\"") for name, _, value in pairs}
