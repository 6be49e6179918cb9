"""Replacing a key in an application's file changes nothing but the key's bytes."""

import os
import stat
import subprocess

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from rotator.adapters.application_files import (
    MAX_FILE_BYTES,
    GitState,
    LocalApplicationFiles,
    check_git,
)
from rotator.errors import RejectedError
from rotator.secret import Secret
from rotator.wiring.runtime import _replace_atomically

OLD, NEW, OTHER = (f"sk-or-v1-{digit * 64}" for digit in "1a7")
FILES = LocalApplicationFiles(_replace_atomically)


def digest(key):
    return Secret(key).sha256()


def replace(file, new=NEW):
    FILES.replace_key(str(file), digest(OLD), Secret(new))


any_text = st.binary(max_size=30).map(lambda text: text.replace(b"\0", b""))
separators = st.sampled_from([b"\n", b"\r\n", b'"', b"'", b";", b",", b" ", b"\xff", b"\\n"])
entries = st.tuples(any_text, st.sampled_from([OLD, OTHER, OLD + "0", OLD[:-1]]), separators)


@pytest.mark.slow
@settings(max_examples=150, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(before=st.lists(entries, max_size=4), after=st.lists(entries, max_size=4), end=st.booleans())
def test_only_the_bytes_of_the_key_change(tmp_path, before, after, end):
    def render(key):
        parts = [*before, (b"=", OLD, b"" if end else b"\n"), *(() if end else after)]
        content = b"".join(
            text + (key if value == OLD else value).encode() + separator
            for text, value, separator in parts
        )
        return b"\xef\xbb\xbf" + content

    file = tmp_path / "settings"
    file.write_bytes(render(OLD))
    replace(file)
    assert file.read_bytes() == render(NEW)


def test_the_inode_the_mode_and_links_survive(tmp_path):
    file = tmp_path / ".env"
    file.write_text(f"KEY={OLD}\n")
    file.chmod(0o664)
    (tmp_path / "hard").hardlink_to(file)
    (tmp_path / "soft").symlink_to(file)
    with file.open() as mounted:  # like a single-file bind mount, this follows the inode
        replace(tmp_path / "soft")
        assert mounted.read() == f"KEY={NEW}\n"
    assert (tmp_path / "hard").read_text() == f"KEY={NEW}\n"
    assert (tmp_path / "soft").is_symlink()
    assert stat.S_IMODE(file.stat().st_mode) == 0o664


def test_a_key_of_another_length_replaces_the_file_behind_a_link(tmp_path):
    file, link = tmp_path / ".env", tmp_path / "link"
    file.write_text(f"A={OLD}\nB={OTHER}\n")
    file.chmod(0o640)
    link.symlink_to(file)
    longer = NEW.replace("v1", "v10")
    replace(link, longer)
    assert file.read_text() == f"A={longer}\nB={OTHER}\n"
    assert link.is_symlink()
    assert stat.S_IMODE(file.stat().st_mode) == 0o640


def test_a_file_without_the_old_key_is_not_opened_for_writing(tmp_path, monkeypatch):
    file = tmp_path / ".env"
    file.write_text(OTHER)
    flags, real_open = [], os.open
    monkeypatch.setattr(os, "open", lambda *args: flags.append(args[1]) or real_open(*args))
    with pytest.raises(RejectedError, match="changed by another program"):
        replace(file)
    assert flags
    assert not any(flag & (os.O_RDWR | os.O_WRONLY) for flag in flags)


@pytest.mark.parametrize(
    ("content", "problem"),
    [
        (None, "does not exist"),
        (b"", "is empty"),
        (OLD.encode("utf-16"), "is a binary file, or is encoded as UTF-16"),
        (OLD.encode("utf-16-be"), "is a binary file, or is encoded as UTF-16"),
        (OLD.encode("utf-32"), "is a binary file"),
        (b"SQLite format 3\0" + OLD.encode(), "is a binary file"),
        (OLD.encode().ljust(MAX_FILE_BYTES + 1), "is larger than"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_an_unusable_file_is_reported_and_left_alone(tmp_path, content, problem):
    file = tmp_path / ".env"
    if content is not None:
        file.write_bytes(content)
    assert FILES.inspect(str(file)).problem.startswith(problem)
    with pytest.raises(RejectedError):
        replace(file)
    assert (file.read_bytes() if file.exists() else None) == content


@pytest.mark.parametrize(
    ("text", "is_found"),
    [
        (f"KEY={OLD} # rotated monthly", True),
        (f'{{"title": "issue #1", "url": "a //b", "key": "{OLD}"}}', True),
        (f"url: https://example.com/?key={OLD}", True),
        (f"KEYS=other;{OLD}", True),
        (f"# KEY={OLD}\rKEY={OLD}", True),
        (f"NAME=voilà#{OLD}", True),
        (f'#define KEY "{OLD}"', True),
        (f"/* {OLD} */", True),
        (f"# KEY={OLD}", False),
        (f"\ufeff# Å {OLD}", False),
        (f"KEY=none # was {OLD}", False),
        (f'  // "key": "{OLD}"', False),
        (f"; key = {OLD}", False),
    ],
)
def test_every_known_file_is_searched_outside_its_comments(tmp_path, text, is_found):
    file = tmp_path / "source"
    for inspect, encoding in ((FILES.inspect, "utf-8"), (FILES.inspect_source, "utf-16")):
        file.write_text(text.removeprefix("\ufeff" * (encoding == "utf-16")), encoding=encoding)
        observed = inspect(str(file))
        assert (digest(OLD) in observed.digests) is is_found
        assert (digest(OLD) in observed.commented) is not is_found


def test_a_private_field_in_javascript_is_no_comment(tmp_path):
    file = tmp_path / "client.mjs"
    file.write_text(f'class Client {{\n  #key = "{OLD}";\n}}\n')
    assert FILES.inspect(str(file)).digests == {digest(OLD)}


def test_a_deleted_source_file_is_switched_but_a_missing_directory_is_a_problem(tmp_path):
    assert not FILES.inspect_source(str(tmp_path / ".env")).problem
    assert FILES.inspect_source(str(tmp_path / "unseen" / ".env")).problem


@pytest.mark.parametrize(
    ("name", "setting", "is_encrypted"),
    [
        ("git-crypt", "clean", True),
        ("sops", "process", True),
        ("git-crypt", "smudge", False),
        ("lfs", "clean", False),
    ],
)
def test_a_tracked_file_is_safe_only_with_an_encrypting_filter_that_is_set_up(
    tmp_path, name, setting, is_encrypted
):
    file = tmp_path / "crypt: key.env"
    file.touch()
    for arguments in (["init"], ["add", "."], ["config", f"filter.{name}.{setting}", "touch ran"]):
        subprocess.run(["git", *arguments], cwd=tmp_path, check=True, capture_output=True)
    assert FILES.is_tracked(str(file))
    (tmp_path / ".gitattributes").write_text(f"*.env filter={name}\n")
    assert FILES.is_tracked(str(file)) is not is_encrypted
    assert not (tmp_path / "ran").exists()


def test_git_is_asked_about_the_file_that_a_link_leads_to(tmp_path):
    repository = tmp_path / "repository"
    subprocess.run(["git", "init", "--quiet", repository], check=True)
    (repository / ".gitignore").write_text("ignored\ntracked\n")
    for name in ("ignored", "tracked", "*"):
        (repository / name).touch()
    subprocess.run(["git", "add", "--force", "tracked"], cwd=repository, check=True)
    (tmp_path / "link").symlink_to(repository / "tracked")
    assert check_git(repository / "ignored") is GitState.SAFE
    assert check_git(repository / "*") is GitState.NOT_IGNORED
    assert check_git(tmp_path / "link") is GitState.TRACKED
    (repository / ".git" / "HEAD").unlink()
    assert check_git(repository / "ignored") is GitState.UNKNOWN
