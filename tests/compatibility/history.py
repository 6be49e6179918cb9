"""The files of earlier releases, taken from the history of this repository."""

from __future__ import annotations

import io
import subprocess
import zipfile
from collections.abc import Iterable
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from tests.support.paths import ROOT

COMMITS = {1: "8ada692", 2: "9771bf2", 3: "7d0359d", 4: "86ce948"}
"""The last commit of each release."""

PREVIOUS = max(COMMITS)


def side_by_side(releases: Iterable[int] = COMMITS) -> list[Any]:
    """Return releases as test parameters. All but the previous one run only in `make test-full`."""
    return [
        pytest.param(release, marks=() if release == PREVIOUS else pytest.mark.full)
        for release in releases
    ]


class Release(NamedTuple):
    """An earlier release whose program can run."""

    number: int
    files: Path

    @property
    def knows_customers(self) -> bool:
        return self.number > 1


class HistoryMissingError(Exception):
    """The repository's history is missing or incomplete."""


def unpack(release: int, folder: Path, *, root: Path = ROOT) -> Path:
    """Put the files of a release into a new folder below another one, and return it.

    Its program runs where `PYTHONPATH` names that folder.
    """
    commit, target = COMMITS[release], folder / f"release-{release}"
    command = ["git", "-C", str(root), "archive", "--format=zip", commit]
    try:
        done = subprocess.run(command, capture_output=True, check=False)
    except FileNotFoundError:
        raise HistoryMissingError(f"release {release} needs git to be built: install it") from None
    if done.returncode != 0:
        raise HistoryMissingError(
            f"release {release} is built from commit {commit}, which is not in {root}: run "
            "`git fetch --unshallow` in a shallow clone, or use a clone in place of an archive "
            f"({done.stderr.decode(errors='replace').strip()})"
        )
    with zipfile.ZipFile(io.BytesIO(done.stdout)) as files:
        files.extractall(target)
    return target
