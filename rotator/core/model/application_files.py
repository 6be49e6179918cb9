"""What rotator knows about applications' own files, and about the delivery of a key to them."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime


@dataclass(frozen=True, slots=True)
class ObservedFile:
    """The keys in one of an application's files, without their plaintext.

    Attributes:
        path: the file's path, as it is configured.
        digests: the SHA-256 of each key that the application would read from the file.
        problem: why the keys are unknown, as the rest of a sentence about the file, such as "does
            not exist". It is "" if the file was read.
        is_source: whether rotator only reads the file, as it does those in `imported_from`.
        commented: the SHA-256 of each key that is only in the file's comments.
    """

    path: str
    digests: frozenset[str] = frozenset()
    problem: str = ""
    is_source: bool = False
    commented: frozenset[str] = frozenset()


@dataclass(frozen=True, slots=True)
class DeliveryProgress:
    """The finished steps of a delivery that has failed, which its retry skips.

    Attributes:
        publication: identifies the publication of the key that is being delivered.
        files: the paths of the files that got the key.
        hooks: the ids of the hooks that succeeded since a file last changed.
    """

    publication: str = ""
    files: frozenset[str] = frozenset()
    hooks: frozenset[str] = frozenset()


@dataclass(frozen=True, slots=True)
class DeliveryRecord:
    """The stored document about one target's delivery.

    It is separate from the ledger, because 0.5.0 rejects a ledger with an unknown field. It only
    refines the ledger: `Ledger.announced` decides whether a delivery is pending.

    Attributes:
        files, imported_from: the target's settings, for processes whose configuration lacks the
            target. Such a process retires the target's old keys too.
        progress: the progress of the pending delivery.
        repair_count: how often in a row a file had an invalid key again soon after its repair.
        repaired_at: when the latest repair was due, or None.
        overwritten: the SHA-256 of the foreign key that an operator last had overwritten in the
            secret, or "". The ledger cannot track that key, but `files` may still have it.
    """

    files: tuple[str, ...] = ()
    imported_from: tuple[str, ...] = ()
    progress: DeliveryProgress = DeliveryProgress()
    repair_count: int = 0
    repaired_at: datetime | None = None
    overwritten: str = ""
