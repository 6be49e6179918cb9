"""The file of a target that was removed from the configuration stays deleted."""

from tests.integration.embedded.harness import run


def test_no_command_brings_back_the_deleted_file_of_a_removed_target(embedded):
    embedded.write(["billing-api", "search"])
    run(embedded, "run", "--once")
    run(embedded, "rotate", "search")
    embedded.write(["billing-api"])
    embedded.file("search").unlink()
    embedded.file().unlink()
    application = embedded.folder / ".env"
    application.write_text(f"KEY={embedded.make_key()}\n")
    backup, moved = embedded.folder / "backup.db", embedded.folder / "moved"
    for command in (
        ("run", "--once"),
        ("add", "--yes", "--name", "other", application),
        ("store", "backup", backup),
        ("store", "restore", backup, "--yes"),
        ("store", "move", moved, "--yes"),
    ):
        run(embedded, *command)
        assert embedded.file().exists(), command
        assert not list(embedded.folder.rglob("search.env")), command
    assert list(moved.rglob("billing-api.env"))
