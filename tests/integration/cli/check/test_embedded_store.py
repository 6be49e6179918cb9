"""`rotator check` on the embedded store, and the warning about a readable directory."""

import re
import subprocess
from datetime import timedelta

import pytest

from rotator.adapters.embedded import file_system
from rotator.services.health_check import embedded_store


@pytest.fixture
def served(embedded):
    assert embedded.call("run", "--once").exit_code == 0
    return embedded


def find_problems(stand, code):
    checks = stand.document("check", code=code)["checks"]
    return [
        check
        for check in checks
        if (check["warning"] or not check["ok"]) and check["name"] != "last run"
    ]


def test_check_does_not_create_a_missing_store(embedded):
    result = embedded.call("check")
    assert result.exit_code == 0, result.output
    assert "does not exist yet" in " ".join(result.output.split())
    assert not embedded.store.exists()


def test_check_reports_the_database_the_files_and_the_clock(served):
    checks = {check["name"]: check for check in served.document("check")["checks"]}
    assert checks["store"]["detail"] == f"{served.store}/rotator.db is intact and writable"
    assert checks["store files"]["detail"] == f"1 file in {served.store}, up to date"
    assert checks["clocks"]["detail"] == "this machine and OpenRouter agree on the time"
    served.times.shift = timedelta(hours=-2)
    (problem,) = find_problems(served, 0)
    assert "OpenRouter's clock is 2" in problem["detail"]


@pytest.mark.table
@pytest.mark.parametrize(
    ("name", "mode", "code"),
    [(".", 0o755, 0), ("rotator.db", 0o640, 1), ("secret/apps/billing-api.env", 0o644, 0)],
)
def test_a_readable_path_is_reported_with_the_command_that_fixes_it(served, name, mode, code):
    (served.store / name).chmod(mode)
    (problem,) = find_problems(served, code)
    assert str(served.store / name) in problem["detail"]
    assert served.call("rotate", "billing-api").exit_code == 0
    (command,) = re.findall(r"`(chmod .+)`", find_problems(served, code)[0]["hint"])
    subprocess.run(["sh", "-c", command], check=True)
    assert find_problems(served, 0) == []


def test_a_full_disk_fails_the_check_although_the_database_can_be_read(served, monkeypatch):
    monkeypatch.setattr(embedded_store, "is_disk_full", lambda _: True)
    (problem,) = find_problems(served, 1)
    assert problem["detail"] == f"the disk of {served.store}/rotator.db is full"


def test_access_for_a_group_is_not_reported(served):
    served.store.chmod(0o711)
    served.file().chmod(0o640)
    assert find_problems(served, 0) == []


def test_only_commands_that_write_warn_about_a_readable_directory(served):
    served.store.chmod(0o755)
    assert served.call("rotate", "billing-api").stderr.count("chmod") == 1
    assert "chmod" not in served.call("status").output


def test_an_unusable_file_fails_the_check(served):
    served.file().write_text(served.file().read_text(), encoding="utf-16")
    problem = find_problems(served, 1)[0]
    assert (problem["name"], problem["detail"]) == (
        "store files",
        f"{served.file()} is not UTF-8 text",
    )


def test_a_line_that_systemd_ignores_is_named_but_is_no_warning(served):
    (file,) = served.store.rglob("*.env")
    assert "key lines" not in served.call("check").output
    file.write_text(f"export {file.read_text()}")
    result = served.call("check", "--strict")
    assert result.exit_code == 0, result.output
    assert f"systemd cannot load OPENROUTER_API_KEY in {file}, because it ignores" in result.output


@pytest.mark.parametrize(("kind", "inner", "warns"), [("nfs4", "", True), ("nfs4", "ext4", False)])
def test_a_store_on_a_network_file_system_is_reported(served, monkeypatch, kind, inner, warns):
    home = served.folder / "home dir"
    home.mkdir()
    served.store.symlink_to(served.store.rename(home / "store"))
    mount_point = str(home).replace(" ", r"\040")
    table = served.folder / "mounts"
    table.write_text(
        f"/dev/sda1 / ext4 rw 0 0\nserver:/home {mount_point} {kind} rw 0 0\n"
        + (f"/dev/sdb1 {mount_point}/store {inner} rw 0 0\n" if inner else "")
    )
    monkeypatch.setattr(file_system, "MOUNT_TABLE", table)
    details = [problem["detail"] for problem in find_problems(served, 0)]
    assert ["network file system (nfs4)" in detail for detail in details] == [True] * warns
