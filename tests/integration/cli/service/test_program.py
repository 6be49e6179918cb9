"""The program that a schedule names survives a reinstallation."""

import sys

from rotator.services.schedule.install import locate_program


def test_the_installer_s_link_is_preferred_to_the_script_behind_it(tmp_path, monkeypatch) -> None:
    script, link, other = (tmp_path / name / "rotator" for name in ("venv", "bin", "other"))
    for path in (script, link, other):
        path.parent.mkdir()
    python = script.with_name("python")
    monkeypatch.setattr(sys, "executable", str(python))
    monkeypatch.setattr(sys, "argv", ["/site-packages/rotator/__main__.py"])
    monkeypatch.setenv("PATH", f"{other.parent}:{link.parent}")
    other.touch(0o755)
    assert locate_program().command == (str(python), "-P", "-m", "rotator")
    script.touch(0o755)
    assert locate_program().command == (str(script),)
    link.symlink_to(script)
    assert locate_program().command == (str(link),)
    monkeypatch.setenv("PATH", "")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "argv", ["bin/rotator"])
    assert locate_program().command == (str(link),)
