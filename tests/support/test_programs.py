"""Lookup and installation of the external programs."""

from pathlib import Path

import pytest

from tests.support import programs
from tests.support.programs import TOOLSETS, ProgramMissingError, find_program, path_with


@pytest.fixture(autouse=True)
def empty_machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))


def executable(path: Path) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.touch(mode=0o755)
    return path


def installed(toolset: str, name: str) -> Path:
    program = executable(TOOLSETS[toolset].prefix / "bin" / name)
    TOOLSETS[toolset].marker.touch()
    return program


def test_a_vault_on_path_is_preferred_to_an_installed_one(tmp_path: Path) -> None:
    assert installed("vault", "vault") == find_program("vault")
    assert executable(tmp_path / "bin/vault") == find_program("vault")


def test_a_kubectl_on_path_is_ignored(tmp_path: Path) -> None:
    executable(tmp_path / "bin/kubectl")
    with pytest.raises(ProgramMissingError, match="`make test-deployment` installs it"):
        find_program("kubectl")


def test_an_interrupted_installation_is_not_used() -> None:
    executable(TOOLSETS["vault"].prefix / "bin/vault")
    with pytest.raises(ProgramMissingError, match="`make tools` installs it"):
        find_program("vault")


def test_shell_scripts_find_an_installed_program_after_everything_on_path(tmp_path: Path) -> None:
    jq = installed("jq", "jq")
    assert path_with("jq", "curl") == f"{tmp_path / 'bin'}:{jq.parent}"


def test_a_failed_installation_names_the_program_the_cause_and_the_alternative(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "cache").write_text("a file in place of the cache directory")
    assert programs.main(["vault"]) == 1
    error = capsys.readouterr().err
    assert "cannot install vault from conda-forge: [Errno 20] Not a directory" in error
    assert "put vault on PATH" in error
