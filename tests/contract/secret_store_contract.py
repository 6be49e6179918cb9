"""The contract of `SecretStore`, which every adapter and the fake must fulfill."""

from collections import Counter
from collections.abc import Iterator
from datetime import UTC, timedelta
from typing import Any, Protocol

import pytest

from rotator.errors import CheckAndSetConflictError, OutcomeUnknownError, TransientError
from rotator.ports import SecretStore, WrittenVersion
from rotator.secret import SecretFields
from tests.support.threads import race

CANARY = "sk-or-v1-CANARYinTheContractCANARY"
FIELDS: dict[str, Any] = {
    "OPENROUTER_API_KEY": CANARY,
    "empty": "",
    "unicode": "ключ-鍵-🔑\n\t\"'<&>",
    "number": 2**53,  # Vault keeps numbers as 64-bit floats
    "share": 0.5,
    "flag": True,
    "nothing": None,
    "nested": {"list": [1, "two", {"three": [False]}]},
}


class SecretBench(Protocol):
    """A secret store, with out-of-band changes and fault injection."""

    @property
    def store(self) -> SecretStore:
        """The store under test."""
        ...

    def path(self) -> str:
        """Return a new, unused path."""
        ...

    def delete(self, path: str) -> None:
        """Soft-delete the current version, as an operator would."""
        ...

    def destroy(self, path: str, version: int) -> None:
        """Destroy one version permanently. Its version number is not reused."""
        ...

    def forget(self, path: str) -> None:
        """Remove the secret with all its versions, so that version numbers restart at 1."""
        ...

    def enable_auto_delete(self, path: str) -> None:
        """Let Vault delete each new version of a secret three seconds after it was written."""
        ...

    def wait_for_auto_delete(self, path: str) -> None:
        """Wait until Vault has deleted the current version by itself."""
        ...

    def damage(self, path: str) -> None:
        """Make Vault respond with HTTP 500 to every call for this path."""
        ...

    def lose_next_response(self) -> None:
        """Apply the next write, but drop its response."""
        ...

    def lose_next_request(self) -> None:
        """Drop the next write request, so that the caller cannot know its outcome."""
        ...


class SecretStoreContract:
    """Subclass as ``Test…`` and provide the fixture ``bench``."""

    @pytest.fixture
    def bench(self) -> Iterator[SecretBench]:
        raise NotImplementedError

    def test_a_secret_that_never_was_has_version_zero(self, bench: SecretBench) -> None:
        path = bench.path()
        read, metadata = bench.store.read(path), bench.store.metadata(path)
        assert (read.version, read.created_time, read.fields) == (0, None, None)
        assert (metadata.version, metadata.created_time, metadata.live) == (0, None, False)

    def test_what_is_written_is_read_back_whole(self, bench: SecretBench) -> None:
        path = bench.path()
        written = bench.store.write(path, SecretFields(FIELDS), cas=0)
        read = bench.store.read(path)
        assert (written.version, read.version) == (1, 1)
        assert read.fields is not None
        assert read.fields.reveal() == FIELDS

    def test_a_write_a_read_and_the_metadata_agree_on_the_time(self, bench: SecretBench) -> None:
        path = bench.path()
        written = bench.store.write(path, SecretFields(FIELDS), cas=0)
        read, metadata = bench.store.read(path), bench.store.metadata(path)
        assert written.created_time == read.created_time == metadata.created_time
        assert metadata.version == 1
        assert metadata.live

    def test_instants_are_in_utc_and_store_time_has_whole_seconds(self, bench: SecretBench) -> None:
        path = bench.path()
        before = bench.store.read(path).store_time
        written = bench.store.write(path, SecretFields(FIELDS), cas=0)
        after = bench.store.metadata(path).store_time
        for instant in (before, written.store_time, after):
            assert instant.tzinfo is UTC
            assert instant.microsecond == 0
        assert written.created_time.utcoffset() == timedelta(0)
        assert before <= written.created_time < after + timedelta(seconds=1)

    def test_a_write_replaces_all_fields(self, bench: SecretBench) -> None:
        path = bench.path()
        bench.store.write(path, SecretFields({"a": "1", "b": "2"}), cas=0)
        assert bench.store.write(path, SecretFields({"a": "3"}), cas=1).version == 2
        fields = bench.store.read(path).fields
        assert fields is not None
        assert fields.reveal() == {"a": "3"}

    @pytest.mark.parametrize("cas", [0, 1, 3, 99])
    def test_a_write_based_on_another_version_is_a_conflict_and_changes_nothing(
        self, bench: SecretBench, cas: int
    ) -> None:
        path = bench.path()
        bench.store.write(path, SecretFields({"a": "1"}), cas=0)
        bench.store.write(path, SecretFields({"a": "2"}), cas=1)
        with pytest.raises(CheckAndSetConflictError):
            bench.store.write(path, SecretFields({"a": "mine"}), cas=cas)
        read = bench.store.read(path)
        assert read.version == 2
        assert read.fields is not None
        assert read.fields.reveal() == {"a": "2"}

    def test_a_first_write_needs_cas_zero(self, bench: SecretBench) -> None:
        path = bench.path()
        with pytest.raises(CheckAndSetConflictError):
            bench.store.write(path, SecretFields({"a": "1"}), cas=1)
        assert bench.store.read(path).version == 0

    def test_an_earlier_version_can_still_be_read(self, bench: SecretBench) -> None:
        path = bench.path()
        first = bench.store.write(path, SecretFields({"a": "1"}), cas=0)
        bench.store.write(path, SecretFields({"a": "2"}), cas=1)
        read = bench.store.read(path, version=1)
        assert (read.version, read.created_time) == (1, first.created_time)
        assert read.fields is not None
        assert read.fields.reveal() == {"a": "1"}

    def test_a_version_that_never_was_is_number_zero_without_a_value(
        self, bench: SecretBench
    ) -> None:
        path = bench.path()
        bench.store.write(path, SecretFields({"a": "1"}), cas=0)
        read = bench.store.read(path, version=7)
        assert (read.version, read.created_time, read.fields) == (0, None, None)

    def test_a_deleted_version_keeps_its_number_and_time_but_is_not_live(
        self, bench: SecretBench
    ) -> None:
        path = bench.path()
        written = bench.store.write(path, SecretFields({"a": "1"}), cas=0)
        bench.delete(path)
        read, metadata = bench.store.read(path), bench.store.metadata(path)
        assert (read.version, read.created_time, read.fields) == (1, written.created_time, None)
        assert (metadata.version, metadata.created_time) == (1, written.created_time)
        assert not metadata.live

    def test_a_deleted_secret_is_written_again_on_top_of_its_number(
        self, bench: SecretBench
    ) -> None:
        path = bench.path()
        bench.store.write(path, SecretFields({"a": "1"}), cas=0)
        bench.delete(path)
        with pytest.raises(CheckAndSetConflictError):
            bench.store.write(path, SecretFields({"a": "2"}), cas=0)
        assert bench.store.write(path, SecretFields({"a": "2"}), cas=1).version == 2
        assert bench.store.metadata(path).live

    def test_a_destroyed_version_is_not_live_and_its_number_stays_taken(
        self, bench: SecretBench
    ) -> None:
        path = bench.path()
        bench.store.write(path, SecretFields({"a": "1"}), cas=0)
        bench.destroy(path, 1)
        read, metadata = bench.store.read(path), bench.store.metadata(path)
        assert (read.version, read.fields) == (1, None)
        assert (metadata.version, metadata.live) == (1, False)
        assert bench.store.write(path, SecretFields({"a": "2"}), cas=1).version == 2

    def test_a_secret_made_anew_repeats_numbers_but_not_its_time(self, bench: SecretBench) -> None:
        path = bench.path()
        before = bench.store.write(path, SecretFields({"a": "1"}), cas=0)
        bench.forget(path)
        assert bench.store.metadata(path).version == 0
        after = bench.store.write(path, SecretFields({"a": "2"}), cas=0)
        assert (before.version, after.version) == (1, 1)
        assert before.created_time < after.created_time

    def test_of_writers_at_the_same_version_exactly_one_wins(self, bench: SecretBench) -> None:
        path = bench.path()
        results = race(
            lambda number: bench.store.write(path, SecretFields({"a": str(number)}), cas=0), 8
        )
        kinds = Counter(type(result) for result in results)
        assert kinds == {WrittenVersion: 1, CheckAndSetConflictError: 7}
        winner = next(n for n, result in enumerate(results) if isinstance(result, WrittenVersion))
        fields = bench.store.read(path).fields
        assert fields is not None
        assert fields.reveal() == {"a": str(winner)}

    def test_neither_results_nor_errors_print_a_value(self, bench: SecretBench) -> None:
        path = bench.path()
        written = bench.store.write(path, SecretFields(FIELDS), cas=0)
        printed = [repr(written), repr(bench.store.read(path)), repr(bench.store.metadata(path))]
        with pytest.raises(CheckAndSetConflictError) as conflict:
            bench.store.write(path, SecretFields(FIELDS), cas=0)
        printed.append(repr(conflict.value) + str(conflict.value) + repr(vars(conflict.value)))
        assert not [text for text in printed if "CANARY" in text]


class VaultSecretStoreContract(SecretStoreContract):
    """Adds the tests of Vault-specific behavior and of network faults."""

    def test_a_version_that_vault_deletes_by_itself_is_live_until_then(
        self, bench: SecretBench
    ) -> None:
        path = bench.path()
        bench.enable_auto_delete(path)
        assert bench.store.metadata(path).version == 0
        written = bench.store.write(path, SecretFields({"a": "1"}), cas=0)
        current = bench.store.metadata(path)
        assert current.live
        assert current.deletion_time is not None
        assert (
            written.deletion_time == current.deletion_time == bench.store.read(path).deletion_time
        )
        bench.wait_for_auto_delete(path)
        read, metadata = bench.store.read(path), bench.store.metadata(path)
        assert (read.version, read.created_time, read.fields) == (1, written.created_time, None)
        assert (metadata.version, metadata.live) == (1, False)
        assert bench.store.write(path, SecretFields({"a": "2"}), cas=1).version == 2

    def test_a_damaged_path_cannot_be_read_and_a_write_to_it_is_unknown(
        self, bench: SecretBench
    ) -> None:
        path = bench.path()
        bench.damage(path)
        for read in (bench.store.read, bench.store.metadata):
            with pytest.raises(TransientError) as caught:
                read(path)
            assert caught.value.status == 500
        with pytest.raises(OutcomeUnknownError):
            bench.store.write(path, SecretFields({"a": "1"}), cas=0)
        assert bench.store.metadata(bench.path()).version == 0

    def test_a_write_whose_answer_was_lost_is_settled_as_done(self, bench: SecretBench) -> None:
        path = bench.path()
        bench.store.write(path, SecretFields({"a": "1"}), cas=0)
        bench.lose_next_response()
        written = bench.store.write(path, SecretFields({"a": "2"}), cas=1)
        read = bench.store.read(path)
        assert written.version == read.version == 2
        assert written.created_time == read.created_time

    def test_a_write_that_may_yet_arrive_is_unknown(self, bench: SecretBench) -> None:
        path = bench.path()
        bench.store.write(path, SecretFields({"a": "1"}), cas=0)
        bench.lose_next_request()
        with pytest.raises(OutcomeUnknownError):
            bench.store.write(path, SecretFields({"a": "2"}), cas=1)
        assert bench.store.read(path).version == 1
