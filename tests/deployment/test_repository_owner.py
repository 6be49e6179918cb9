"""Root asks git about another user's repository as that user."""

import os
import pwd
import shutil
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from rotator.adapters.application_files import GitState, check_git

OWNER = 12345


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """A directory that other users can reach. Root's home is `tmp_path`, which they cannot."""
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    with TemporaryDirectory(dir="/tmp") as name:
        Path(name).chmod(0o755)
        yield Path(name)


def create_repository(folder):
    """Return a repository of `OWNER`, which has a worktree beside it."""
    script = """
        git init -q shop && cd shop && echo ignored > .gitignore && touch tracked ignored new
        git add tracked && git -c user.name=a -c user.email=a@example.org commit -qm first
        git worktree add -q ../worktree && chown -R "$0:$0" . ../worktree
    """
    subprocess.run(["sh", "-ec", script, str(OWNER)], cwd=folder, check=True)
    return folder / "shop"


def trust_all_repositories():
    subprocess.run(["git", "config", "--global", "safe.directory", "*"], check=True)


def test_root_learns_what_git_tracks_in_another_users_repository(folder, tmp_path):
    shop = create_repository(folder)
    (tmp_path / "link").symlink_to(shop / "tracked")
    for file in (shop / "tracked", folder / "worktree/tracked", tmp_path / "link"):
        assert check_git(file) is GitState.TRACKED
    assert check_git(shop / "ignored") is GitState.SAFE
    assert check_git(shop / "new") is GitState.NOT_IGNORED


def test_git_gets_the_owners_groups_and_home_and_nothing_of_roots(folder, monkeypatch):
    shop = create_repository(folder)
    trust_all_repositories()  # even then, git does not run as root
    os.chown(shop / ".git", OWNER, 0)
    account = pwd.struct_passwd(("owner", "x", OWNER, 23456, "", str(folder), "/bin/sh"))
    monkeypatch.setattr(pwd, "getpwuid", {OWNER: account}.__getitem__)
    monkeypatch.setattr(os, "getgrouplist", lambda _, group: [group, 34567])
    (folder / ".gitconfig").write_text(f"[core]\nexcludesFile = {shop}/excluded\n")
    (shop / "excluded").write_text("new\n")
    (folder / "git").write_text(
        f'#!/bin/sh\necho $(id -u) $(id -G) $XDG_CONFIG_HOME >> calls\nexec {shutil.which("git")} "$@"\n'
    )
    (folder / "git").chmod(0o755)
    monkeypatch.setenv("PATH", f"{folder}:{os.defpath}")
    assert check_git(shop / "new") is GitState.SAFE
    assert set((shop / "calls").read_text().splitlines()) == {f"{OWNER} 23456 34567"}


def test_a_repository_that_its_owner_cannot_reach_is_read_only_if_root_trusts_it(folder):
    file = create_repository(folder) / "tracked"
    folder.chmod(0o700)
    assert check_git(file) is GitState.UNKNOWN
    trust_all_repositories()
    assert check_git(file) is GitState.TRACKED


def test_root_that_cannot_switch_users_reads_a_repository_only_if_it_trusts_it(folder):
    file = create_repository(folder) / "tracked"
    code = f"from {check_git.__module__} import check_git; print(check_git({str(file)!r}).name)"
    command = ["setpriv", "--bounding-set=-setuid,-setgid", sys.executable, "-c", code]
    assert subprocess.check_output(command, text=True) == "UNKNOWN\n"
    trust_all_repositories()
    assert subprocess.check_output(command, text=True) == "TRACKED\n"
