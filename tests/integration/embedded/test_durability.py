"""The settings with which a commit survives a power failure."""

from contextlib import closing

from rotator.adapters.embedded.database import Database


def test_a_commit_flushes_the_drive_also_on_macos(tmp_path):
    database = Database(tmp_path / "store", timeout=30)
    with closing(database), database.writing("read the settings") as connection:
        assert connection.execute("PRAGMA synchronous").fetchone() == (2,)  # FULL
        assert connection.execute("PRAGMA fullfsync").fetchone() == (1,)
