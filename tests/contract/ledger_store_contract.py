"""The contract of `LedgerStore`, which every adapter and the fake must fulfill."""

from collections import Counter
from collections.abc import Iterator
from datetime import UTC
from typing import Any, Protocol

import pytest

from rotator.core.secret_size import MAX_SECRET_ENTRIES, split_into_chunks
from rotator.errors import CheckAndSetConflictError, OutcomeUnknownError, RejectedError
from rotator.ports import LedgerStore, WrittenVersion
from tests.support.threads import race

DOCUMENT: dict[str, Any] = {
    "schema": 1,
    "audit_heads": [{"trail": "ops-1:/audit.jsonl", "digest": "0" * 64}],
    "pending": {"kind": "rotate", "started_at": "2026-03-04T12:00:00Z", "base_version": 3},
    "retiring": [{"hash": "a" * 64, "usage": 12.25}, {"hash": "b" * 64, "usage": None}],
    "hold": None,
    "why": "Zürich, 東京",
}


class LedgerBench(Protocol):
    """A ledger store, with out-of-band changes and fault injection."""

    @property
    def store(self) -> LedgerStore:
        """The store under test."""
        ...

    def name(self) -> str:
        """Return a new, unused document name, such as ``targets/billing-api``."""
        ...

    def delete(self, name: str) -> None:
        """Delete the current version, as an operator would."""
        ...

    def forget(self, name: str) -> None:
        """Remove the document with all its versions, so that version numbers restart at 1."""
        ...

    def lose_next_response(self) -> None:
        """Apply the next write, but drop its response."""
        ...

    def lose_next_request(self) -> None:
        """Drop the next write request, so that the caller cannot know its outcome."""
        ...


class LedgerStoreContract:
    """Subclass as ``Test…`` and provide the fixture ``bench``."""

    @pytest.fixture
    def bench(self) -> Iterator[LedgerBench]:
        raise NotImplementedError

    def test_a_document_that_never_was_has_version_zero(self, bench: LedgerBench) -> None:
        record = bench.store.read(bench.name())
        assert (record.version, record.created_time, record.document) == (0, None, None)
        assert record.store_time.tzinfo is UTC

    def test_what_is_written_is_read_back_whole(self, bench: LedgerBench) -> None:
        name = bench.name()
        written = bench.store.write(name, DOCUMENT, cas=0)
        record = bench.store.read(name)
        assert record.document == DOCUMENT
        assert (written.version, record.version) == (1, 1)
        assert written.created_time == record.created_time

    def test_a_folder_names_its_documents_and_folders(self, bench: LedgerBench) -> None:
        name = bench.name()
        folder, slash, last = name.rpartition("/")
        for ledger_name in (name, f"{name}/inside"):
            bench.store.write(ledger_name, DOCUMENT, cas=0)
        assert {last, f"{last}/"} <= {*bench.store.names(folder + slash)}
        assert bench.store.names(f"{name}/") == ("inside",)
        assert bench.store.names(f"{name}/nothing/") == ()

    def test_a_document_may_be_as_large_as_a_part(self, bench: LedgerBench) -> None:
        large = {f"{number:05}": "v" * 150 for number in range(MAX_SECRET_ENTRIES)}
        many = dict.fromkeys(large, 1) | {"one more": 1}
        for entries in (large, many):
            first, second = split_into_chunks({"a": {}, "b": entries}, 0)
            assert {**first["b"], **second["b"]} == entries
            assert bench.store.write(bench.name(), first, cas=0).version == 1

    def test_what_is_too_large_is_refused(self, bench: LedgerBench) -> None:
        many = {f"{number:05}": 1 for number in range(MAX_SECRET_ENTRIES + 1)}
        for document in ({"a": "v" * 2 * 1024 * 1024}, {"a": many}):
            with pytest.raises(RejectedError):
                bench.store.write(bench.name(), document, cas=0)

    def test_two_fields_of_a_document_may_have_as_many_entries_as_one(
        self, bench: LedgerBench
    ) -> None:
        many = {f"{number:05}": 1 for number in range(MAX_SECRET_ENTRIES)}
        (part,) = split_into_chunks({"a": many, "b": many}, 0)
        assert bench.store.write(bench.name(), part, cas=0).version == 1

    def test_the_callers_document_may_change_afterwards(self, bench: LedgerBench) -> None:
        name = bench.name()
        document: dict[str, Any] = {"list": [1]}
        bench.store.write(name, document, cas=0)
        document["list"].append(2)
        assert bench.store.read(name).document == {"list": [1]}

    def test_an_empty_document_is_a_document(self, bench: LedgerBench) -> None:
        name = bench.name()
        bench.store.write(name, {}, cas=0)
        assert bench.store.read(name).document == {}

    @pytest.mark.parametrize("cas", [0, 2])
    def test_a_write_based_on_another_version_is_a_conflict_and_changes_nothing(
        self, bench: LedgerBench, cas: int
    ) -> None:
        name = bench.name()
        bench.store.write(name, {"n": 1}, cas=0)
        with pytest.raises(CheckAndSetConflictError):
            bench.store.write(name, {"n": 2}, cas=cas)
        record = bench.store.read(name)
        assert (record.version, record.document) == (1, {"n": 1})

    def test_a_deleted_document_keeps_its_number(self, bench: LedgerBench) -> None:
        name = bench.name()
        bench.store.write(name, DOCUMENT, cas=0)
        bench.delete(name)
        record = bench.store.read(name)
        assert (record.version, record.document) == (1, None)
        with pytest.raises(CheckAndSetConflictError):
            bench.store.write(name, DOCUMENT, cas=0)
        assert bench.store.write(name, DOCUMENT, cas=1).version == 2

    def test_a_lost_document_starts_at_one_again(self, bench: LedgerBench) -> None:
        name = bench.name()
        before = bench.store.write(name, DOCUMENT, cas=0)
        bench.forget(name)
        assert bench.store.read(name).version == 0
        after = bench.store.write(name, DOCUMENT, cas=0)
        assert (before.version, after.version) == (1, 1)
        assert before.created_time < after.created_time

    def test_of_claims_at_the_same_version_exactly_one_wins(self, bench: LedgerBench) -> None:
        name = bench.name()
        results = race(lambda number: bench.store.write(name, {"holder": number}, cas=0), 8)
        assert Counter(type(result) for result in results) == {
            WrittenVersion: 1,
            CheckAndSetConflictError: 7,
        }
        winner = next(n for n, result in enumerate(results) if isinstance(result, WrittenVersion))
        assert bench.store.read(name).document == {"holder": winner}


class VaultLedgerStoreContract(LedgerStoreContract):
    """Adds the tests of Vault-specific behavior and of network faults."""

    def test_a_write_whose_answer_was_lost_is_settled_as_done(self, bench: LedgerBench) -> None:
        name = bench.name()
        bench.lose_next_response()
        written = bench.store.write(name, DOCUMENT, cas=0)
        record = bench.store.read(name)
        assert written.version == record.version == 1
        assert written.created_time == record.created_time

    def test_a_write_that_may_yet_arrive_is_unknown(self, bench: LedgerBench) -> None:
        name = bench.name()
        bench.lose_next_request()
        with pytest.raises(OutcomeUnknownError):
            bench.store.write(name, DOCUMENT, cas=0)
        assert bench.store.read(name).version == 0
