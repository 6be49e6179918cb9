"""Files that rotator's user cannot read, for example in a volume mounted into a container."""

import errno
import os
from pathlib import Path
from typing import Any

import pytest

from tests.support.stand import Stand


@pytest.mark.parametrize("name", ["rotator.toml", "management-key"])
def test_an_unreadable_file_is_reported_with_its_owner_and_a_chown_command(
    stand: Stand, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    key, closed, really = stand.folder / "management-key", stand.folder / name, os.open
    key.write_text(stand.sandbox.management_key)
    stand.write(management_key=f'{{ file = "{key}" }}')

    def open_(path: Any, *args: Any, **kwargs: Any) -> int:
        if path == closed:
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES))
        return really(path, *args, **kwargs)

    monkeypatch.setattr(os, "open", open_)
    monkeypatch.setattr(os, "access", lambda path, *_, **__: Path(os.fsdecode(path)) != closed)
    monkeypatch.setattr(os, "geteuid", lambda: 10001)
    for words in (("check",), ("run", "--once")):
        result = stand.call(*words)
        output = " ".join(result.output.split())
        assert result.exit_code, output
        assert f"{closed}: cannot be read: Permission denied for user 10001" in output
        assert f"it belongs to user {closed.stat().st_uid}" in output
        assert f"`chown 10001 {closed}`" in output
        assert "Invalid value" not in output
        assert "put the secret there" not in output
