"""The file that closes a store once `rotator store move` or `move-to-vault` has started.

It is a file and not a row, so that the store stays closed after its database has been deleted.
Otherwise rotator would start again from the old secret files, beside the moved installation.
"""

import json
import os
from typing import NamedTuple

from rotator.adapters.embedded.errors import translating_os_errors
from rotator.adapters.embedded.files import StoreDirectory
from rotator.errors import STORE, RejectedError

MARKER_NAME = "moved.json"


class MoveMarker(NamedTuple):
    """Where a store was moved to, and whether the copy there is complete and verified."""

    destination: str
    is_complete: bool


def read_move_marker(directory: StoreDirectory) -> MoveMarker | None:
    """Return the store's marker, or None if the store was not moved.

    An unfinished move has a marker too. A damaged or unreadable marker raises `ServiceError`.
    """
    operation = "open the store"
    path = directory.path / MARKER_NAME
    with translating_os_errors(operation, directory.path):
        file = directory.read(MARKER_NAME)
    if file is None:
        return None
    try:
        document = json.loads(file.data)
        return MoveMarker(str(document["destination"]), document["complete"] is True)
    except ValueError, TypeError, KeyError:
        detail = f"{path} is damaged"
        advice = "delete it only if this store was not moved elsewhere"
        raise RejectedError(STORE, operation, detail, advice) from None


def write_move_marker(directory: StoreDirectory, marker: MoveMarker | None) -> None:
    """Replace the marker, or remove it if `marker` is None."""
    path = directory.path / MARKER_NAME
    with translating_os_errors("mark the store as moved", path):
        if marker is None:
            path.unlink(missing_ok=True)
        else:
            document = {"destination": marker.destination, "complete": marker.is_complete}
            directory.install(MARKER_NAME, f"{json.dumps(document)}\n".encode())


def reject_if_moved(directory: StoreDirectory) -> None:
    """Raise `RejectedError` if the store was moved, or is being moved."""
    # Every transaction calls this, so the usual case costs one system call.
    if not os.path.lexists(directory.path / MARKER_NAME):
        return
    if (marker := read_move_marker(directory)) is None:
        return
    if marker.is_complete:
        detail = f"it was moved to {marker.destination}"
        advice = "use a configuration that names the new store"
    else:
        detail = f"its move to {marker.destination} is not finished"
        advice = (
            "if `rotator store` was interrupted, run the same command again; see "
            "`rotator docs embedded-store`"
        )
    raise RejectedError(STORE, f"open {directory.path}", detail, advice)
