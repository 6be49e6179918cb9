"""An installation on the embedded store, inspected without any of rotator's store code."""

import json
import re
import sqlite3
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from tests.chaos.applications import APPLICATION_TARGETS, APPLICATIONS_FOLDER, Application
from tests.chaos.env_files import read_env_file
from tests.support.processes.harness import MOUNT, Installation

STORE_FOLDER = "store"
"""The store's directory in the evidence. Only it and the applications may contain keys."""


@contextmanager
def connect(store: Path, mode: str) -> Iterator[sqlite3.Connection]:
    """Open the database. A lock that is not released raises `OSError`, like an outage of Vault."""
    try:
        uri = f"file:{store}/rotator.db?mode={mode}"
        with closing(
            sqlite3.connect(uri, timeout=1.0, uri=True, isolation_level=None)
        ) as connection:
            yield connection
    except sqlite3.OperationalError as error:
        raise OSError(str(error)) from None


class EmbeddedInstallation(Installation):
    """Uses ``[store]`` instead of ``[vault]``. All hosts of a run share one directory."""

    @property
    def store(self) -> Path:
        return self.folder.parent / STORE_FOLDER

    @property
    def applications(self) -> list[Application]:
        """The applications that read their key from their own file instead of the store."""
        folder = self.folder.parent / APPLICATIONS_FOLDER
        return [Application(folder, name) for name in APPLICATION_TARGETS]

    def configuration(self, **policy: str) -> str:
        table = f'[store]\npath = "{self.store}"\ntimeout = "{self.timeout}"\n'
        text = re.sub(r"(?ms)^\[vault\]\n.*?(?=^\[)", table, super().configuration(**policy))
        for application in self.applications:
            name = f'name = "{application.name}"\n'
            text = text.replace(name, f'{name}files = ["{application.file}"]\n')
            text += application.format_hook()
        return text

    def ledger(self, target: str) -> dict[str, Any] | None:
        with connect(self.store, "ro") as connection:
            row = connection.execute(
                "SELECT document FROM versions WHERE kind = 'state' AND path = ?"
                " ORDER BY number DESC LIMIT 1",
                (f"targets/{target}",),
            ).fetchone()
        return None if row is None else json.loads(row[0])

    def read(self, path: str) -> dict[str, Any] | None:
        """Return what is in a secret's file. A file has no version."""
        return {"data": read_env_file(self.store, MOUNT, path), "metadata": {"version": 0}}

    def write(self, path: str, data: Mapping[str, Any]) -> None:
        self.store.mkdir(0o700, exist_ok=True)
        file = self.store / MOUNT / f"{path}.env"
        file.parent.mkdir(0o700, parents=True, exist_ok=True)
        file.touch(0o600)
        file.write_text("".join(f"{name}='{value}'\n" for name, value in data.items()))
