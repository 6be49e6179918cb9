"""A `Stand` that uses the embedded store instead of the simulated Vault."""

import hashlib
import json
import re
from pathlib import Path

from rotator.env_file import parse_env_file
from tests.support.stand import FIELD, Stand


class EmbeddedStand(Stand):
    """Runs commands with ``[store]``, and inspects the files as an application would."""

    @property
    def store(self) -> Path:
        """The store's directory."""
        return self.folder / "store"

    def file(self, name: str = "billing-api") -> Path:
        """Return the file from which a target's application reads its key."""
        return self.store / "secret" / "apps" / f"{name}.env"

    def write(self, *args, timeout: str = "30s", **options) -> Path:
        text = super().write(*args, timeout=timeout, **options).read_text()
        table = f'[store]\npath = {json.dumps(str(self.store))}\ntimeout = "{timeout}"\n\n'
        self.path.write_text(
            re.sub(r"^\[vault\]\n.*?(?=^\[)", table, text, flags=re.MULTILINE | re.DOTALL)
        )
        return self.path

    def value(self, name: str = "billing-api") -> str:
        return parse_env_file(self.file(name).read_text())[FIELD]

    def put(self, value: str, name: str = "billing-api") -> None:
        self.store.mkdir(0o700, exist_ok=True)
        self.file(name).parent.mkdir(0o700, parents=True, exist_ok=True)
        self.file(name).touch(0o600)
        self.file(name).write_text(f"{FIELD}={value}\n")

    def works(self, key: str) -> bool:
        """Return whether a key exists and is enabled at OpenRouter."""
        issued = self.issued()[hashlib.sha256(key.encode()).hexdigest()]
        return not (issued["disabled"] or issued["deleted"])
