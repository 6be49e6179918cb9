"""Ownership of the audit trail when root runs rotator. Only root can change a file's owner."""

import os
import pwd
from pathlib import Path

import pytest

from rotator.adapters.audit import FileAuditTrail
from rotator.adapters.clock import SystemClock
from tests.support.stand import Stand


def test_root_gives_a_new_file_to_its_directory_s_owner_but_not_through_a_symlink(
    tmp_path: Path,
) -> None:
    folder, elsewhere = tmp_path / "log", tmp_path / "of-root"
    folder.mkdir()
    os.chown(folder, 12345, 12345)
    (folder / "link").symlink_to(elsewhere)
    for path in (folder / "audit.jsonl", folder / "link"):
        FileAuditTrail(path, instance="test", clock=SystemClock()).close()
    assert (folder / "audit.jsonl").stat().st_uid == 12345
    assert elsewhere.stat().st_uid == 0


def test_check_warns_root_that_the_service_cannot_write_the_audit_trail(stand: Stand) -> None:
    folder = stand.folder / "log"
    folder.mkdir()
    stand.write(audit=str(folder / "audit.jsonl"))
    stand.call("run", "--once")
    assert "belongs to root" not in stand.call("check").output
    os.chown(folder, 12345, 12345)
    result = stand.call("check")
    assert result.exit_code == 0, result.output
    assert f"chown --reference={folder} {folder / 'audit.jsonl'}" in result.output.replace("\n", "")


@pytest.mark.parametrize(
    ("is_member", "mode", "code"), [(True, 0o640, 0), (False, 0o640, 1), (True, 0o600, 1)]
)
def test_check_fails_if_a_rotation_would_lock_a_file_s_owner_out(
    embedded, monkeypatch, is_member, mode, code
):
    embedded.call("run", "--once")
    (file,) = embedded.store.rglob("*.env")
    owner = pwd.getpwnam("nobody")
    os.chown(file, owner.pw_uid, owner.pw_gid if is_member else 12345)
    file.chmod(mode)
    # Root could keep the owner.
    monkeypatch.setattr(os, "geteuid", lambda: 12345)
    result = embedded.call("check")
    assert "cannot keep that owner" in " ".join(result.output.split())
    assert result.exit_code == code, result.output
