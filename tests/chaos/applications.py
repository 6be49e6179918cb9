"""Applications that keep their key in a file of their own, and load it only when they restart."""

import json
import re
from dataclasses import dataclass
from pathlib import Path

APPLICATIONS_FOLDER = "applications"
"""The applications' directory in the evidence. Like the store, it may contain keys."""

APPLICATION_TARGETS = ("target-00", "target-01", "target-02", "target-03")
"""The targets that have `files` and a restart hook in a run on the embedded store."""

_CONTENT = '# café\r\nPORT=8080\nOPENROUTER_API_KEY="{key}"\nKEYS=other;{key} # no final newline'
_KEY = re.compile(rb"sk-or-v1-[0-9a-f]{64}")
_MODE = 0o640


@dataclass(frozen=True, slots=True)
class Application:
    """The files of one application. Its restart hook appends a byte to `restart_log`."""

    folder: Path
    name: str

    @property
    def file(self) -> Path:
        return self.folder / f"{self.name}.env"

    @property
    def restart_log(self) -> Path:
        return self.folder / f"{self.name}.restarts"

    @property
    def _hard_link(self) -> Path:
        """A second name of the file, which shows whether the file was replaced."""
        return self.folder / f"{self.name}.link"

    def install(self, key: str) -> None:
        """Create the files, with the key that the application has before rotator manages it."""
        self.folder.mkdir(exist_ok=True)
        self.file.write_bytes(_CONTENT.format(key=key).encode())
        self.file.chmod(_MODE)
        self._hard_link.hardlink_to(self.file)
        self.restart_log.touch()

    def format_hook(self) -> str:
        """Return the restart hook as TOML. It is slow, so that kills hit running hooks."""
        command = ["sh", "-c", f"sleep 0.3; printf . >> {self.restart_log.name}"]
        return (
            f'[[hook]]\non = "published"\ntargets = ["{self.name}"]\n'
            f'directory = "{self.folder}"\ncall = {json.dumps(command)}\n'
        )

    def count_restarts(self) -> int:
        return self.restart_log.stat().st_size

    def read_key(self) -> str | None:
        """Return the file's key, or None if anything but the key has changed.

        An update is not atomic for a concurrent reader, so only lasting damage counts.
        """
        for _ in range(3):
            content = self.file.read_bytes()
            match = _KEY.search(content)
            if match and content == _CONTENT.format(key=match[0].decode()).encode():
                is_intact = self.file.stat().st_mode & 0o777 == _MODE
                return (
                    match[0].decode() if is_intact and self.file.samefile(self._hard_link) else None
                )
        return None
