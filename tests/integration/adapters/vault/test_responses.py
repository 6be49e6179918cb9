"""How the adapter interprets responses from Vault or a proxy, and missing responses."""

from datetime import UTC, datetime

import pytest

from rotator.adapters.vault import VaultSecretStore
from rotator.adapters.vault.connection import MAX_ATTEMPTS
from rotator.adapters.vault.kv import is_same_json
from rotator.errors import (
    CheckAndSetConflictError,
    OutcomeUnknownError,
    RejectedError,
    ServiceError,
    TooLargeError,
    TransientError,
)
from rotator.secret import SecretFields
from tests.integration.adapters.vault.conftest import VALUE, Connect
from tests.integration.adapters.vault.failure_replies import (
    NOT_UNDERSTOOD,
    NOTHING_HAPPENED,
)
from tests.integration.adapters.vault.raw_vault import (
    CREATED,
    RawVault,
    errors,
    send_response,
    value,
    written,
)
from tests.support.network.loopback import Reply, hang_up

FIELDS = SecretFields({"KEY": VALUE})


@pytest.mark.table
@pytest.mark.parametrize("reply", NOT_UNDERSTOOD.values(), ids=NOT_UNDERSTOOD)
def test_a_malformed_read_response_is_transient_and_never_means_absent(
    vault: RawVault, store: VaultSecretStore, reply: Reply
) -> None:
    vault.will(reply)
    with pytest.raises(TransientError):
        store.read("secret/a")
    with pytest.raises(TransientError):
        store.metadata("secret/a")
    assert vault.calls == ["GET secret/data/a", "GET secret/metadata/a"]


@pytest.mark.parametrize("reply", NOT_UNDERSTOOD.values(), ids=NOT_UNDERSTOOD)
def test_a_write_with_a_malformed_response_is_confirmed_by_one_read_and_never_resent(
    vault: RawVault, store: VaultSecretStore, reply: Reply
) -> None:
    vault.will(reply, value(3, {"KEY": VALUE}))
    write_result = store.write("secret/a", FIELDS, cas=2)
    assert write_result.version == 3
    assert write_result.created_time == datetime(2026, 3, 4, 11, 59, 59, 123456, tzinfo=UTC)
    assert vault.calls == ["POST secret/data/a", "GET secret/data/a"]


@pytest.mark.parametrize("reply", NOT_UNDERSTOOD.values(), ids=NOT_UNDERSTOOD)
def test_a_write_with_a_malformed_response_has_an_unknown_outcome_if_no_read_confirms_it(
    vault: RawVault, store: VaultSecretStore, reply: Reply
) -> None:
    vault.will(reply, value(2, {"KEY": "as before"}))
    with pytest.raises(OutcomeUnknownError):
        store.write("secret/a", FIELDS, cas=2)
    assert vault.calls == ["POST secret/data/a", "GET secret/data/a"]


OF_A_STANDBY: dict[str, tuple[Reply, type[ServiceError]]] = {
    "sealed": (errors(503, "Vault is sealed"), TransientError),
    "no active node": (errors(503, "no active Vault instance found"), TransientError),
    "a redirect": (send_response(307, b"", location="http://127.0.0.1:1/v1/x?y=z"), TransientError),
    "a redirect in JSON": (errors(302, location="/ui"), RejectedError),
}


@pytest.mark.parametrize(("reply", "kind"), NOTHING_HAPPENED.values(), ids=NOTHING_HAPPENED)
def test_a_definite_rejection_raises_the_same_error_for_reads_and_writes(
    vault: RawVault, store: VaultSecretStore, reply: Reply, kind: type[ServiceError]
) -> None:
    for operation in (
        lambda: store.write("secret/a", FIELDS, cas=2),
        lambda: store.read("secret/a"),
        lambda: store.metadata("secret/a"),
    ):
        vault.will(reply)
        with pytest.raises(ServiceError) as caught:
            operation()
        assert type(caught.value) is kind
        assert len(vault.calls) == 1


@pytest.mark.parametrize(("reply", "kind"), OF_A_STANDBY.values(), ids=OF_A_STANDBY)
def test_a_write_that_a_standby_rejects_may_have_been_applied_by_the_active_node(
    vault: RawVault, store: VaultSecretStore, reply: Reply, kind: type[ServiceError]
) -> None:
    vault.will(reply)
    with pytest.raises(ServiceError) as caught:
        store.read("secret/a")
    assert type(caught.value) is kind
    vault.will(reply, reply)
    with pytest.raises(OutcomeUnknownError):
        store.write("secret/a", FIELDS, cas=2)
    vault.will(reply, value(3, {"KEY": VALUE}))
    assert store.write("secret/a", FIELDS, cas=2).version == 3


def test_retry_after_is_passed_to_the_caller(vault: RawVault, store: VaultSecretStore) -> None:
    vault.will(errors(429, "rate limit quota exceeded", retry_after="7"))
    with pytest.raises(TransientError) as limited:
        store.write("secret/a", FIELDS, cas=0)
    assert (limited.value.retry_after, limited.value.pauses_writes) == (7.0, True)

    vault.will(errors(503, "Vault is sealed", retry_after="Wed, 04 Mar 2026 12:00:00 GMT"))
    with pytest.raises(TransientError) as sealed:
        store.read("secret/a")
    assert (sealed.value.retry_after, sealed.value.pauses_writes) == (None, False)
    assert sealed.value.status == 503


def test_a_redirect_is_reported_with_its_location_and_not_followed(
    vault: RawVault, store: VaultSecretStore, connect: Connect
) -> None:
    with RawVault() as elsewhere:
        vault.will(send_response(307, b"", location=f"{elsewhere.address}/v1/secret/data/a"))
        with pytest.raises(TransientError, match=r"vault\.address") as caught:
            store.read("secret/a")
        assert elsewhere.address in str(caught.value)
        vault.will(send_response(307, b"", location=f"{elsewhere.address}/v1/secret/data/a"))
        with pytest.raises(OutcomeUnknownError):
            store.write("secret/a", FIELDS, cas=0)
        assert elsewhere.requests == []
    assert vault.calls == ["POST secret/data/a", "GET secret/data/a"]


def test_an_oversized_response_is_abandoned(
    vault: RawVault, store: VaultSecretStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rotator.adapters.vault.connection.MAX_RESPONSE_BYTES", 1000)
    vault.will(send_response(200, b" " * 1001))
    with pytest.raises(TransientError):
        store.read("secret/a")


def test_an_oversized_version_is_rejected_with_its_size_as_the_cause(
    vault: RawVault, store: VaultSecretStore
) -> None:
    vault.will(value(3, {"KEY": VALUE, "BUNDLE": "x" * 4 * 2**20}))
    with pytest.raises(
        TooLargeError, match="the current version of the secret is too large"
    ) as current:
        store.read("secret/a")
    assert "4 MiB; move its large fields" in str(current.value)
    with pytest.raises(TooLargeError, match="version 3 of the secret") as old:
        store.read("secret/a", 3)
    assert "address" not in f"{current.value} {old.value}"


def test_a_write_whose_connection_is_refused_is_a_transient_error(
    vault: RawVault, connect: Connect
) -> None:
    store = VaultSecretStore(connect(vault.address))
    assert store.read("secret/a").version == 0
    vault.__exit__(None, None, None)
    with pytest.raises(TransientError, match="connection refused"):
        store.write("secret/a", FIELDS, cas=0)


def test_a_read_response_without_a_valid_date_header_is_rejected(
    vault: RawVault, store: VaultSecretStore
) -> None:
    for reply in (value(1, {"KEY": VALUE}, date=None), errors(404, date="yesterday")):
        vault.will(reply)
        with pytest.raises(TransientError, match="no Date header"):
            store.read("secret/a")


def test_a_write_response_without_a_date_header_uses_its_creation_time_as_vault_time(
    vault: RawVault, store: VaultSecretStore
) -> None:
    vault.will(written(1, date=None))
    assert store.write("secret/a", FIELDS, cas=0).store_time == datetime(
        2026, 3, 4, 11, 59, 59, tzinfo=UTC
    )
    assert vault.calls == ["POST secret/data/a"]


SETTLED: dict[str, tuple[list[Reply], type[ServiceError] | None, list[str]]] = {
    "ours stands": ([value(3, {"KEY": VALUE})], None, [""]),
    "ours was overwritten": (
        [value(5, {"KEY": "later"}), value(3, {"KEY": VALUE})],
        None,
        ["", "?version=3"],
    ),
    "another writer made it": ([value(3, {"KEY": "theirs"})], CheckAndSetConflictError, [""]),
    "another writer made it long ago": (
        [value(4, {"KEY": VALUE}), value(3, {"KEY": "theirs"})],
        CheckAndSetConflictError,
        ["", "?version=3"],
    ),
    "not yet there": ([value(2, {"KEY": "before"})], OutcomeUnknownError, [""]),
    "deleted since": ([value(3, None)], OutcomeUnknownError, [""]),
    "dropped since": (
        [value(20, {"KEY": "later"}), errors(404)],
        OutcomeUnknownError,
        ["", "?version=3"],
    ),
    "gone altogether": ([errors(404)], OutcomeUnknownError, [""]),
    "made anew": ([value(1, {"KEY": VALUE})], OutcomeUnknownError, [""]),
    "the read fails": ([errors(503, "Vault is sealed")], OutcomeUnknownError, [""] * MAX_ATTEMPTS),
    "the read is cut": ([hang_up()], OutcomeUnknownError, [""]),
    "the read has no date": ([value(3, {"KEY": VALUE}, date=None)], OutcomeUnknownError, [""]),
}


@pytest.mark.parametrize(("reads", "kind", "queries"), SETTLED.values(), ids=SETTLED)
def test_a_lost_write_response_is_resolved_by_reading_who_wrote_the_version(
    vault: RawVault,
    store: VaultSecretStore,
    reads: list[Reply],
    kind: type[ServiceError] | None,
    queries: list[str],
) -> None:
    vault.will(hang_up(), *reads)
    if kind is None:
        assert store.write("secret/a", FIELDS, cas=2).version == 3
    else:
        with pytest.raises(ServiceError) as caught:
            store.write("secret/a", FIELDS, cas=2)
        assert type(caught.value) is kind
    assert vault.calls == ["POST secret/data/a", *(f"GET secret/data/a{q}" for q in queries)]


@pytest.mark.parametrize(
    "reply",
    [
        written(7),
        send_response(200, {"data": {"version": 3}}),
        send_response(200, {"data": None}),
        send_response(204, b""),
    ],
    ids=["another number", "no time", "no data", "no content"],
)
def test_an_inconsistent_write_response_is_checked_with_a_read(
    vault: RawVault, store: VaultSecretStore, reply: Reply
) -> None:
    vault.will(reply, value(2, {"KEY": "before"}))
    with pytest.raises(OutcomeUnknownError):
        store.write("secret/a", FIELDS, cas=2)
    assert len(vault.calls) == 2


@pytest.mark.parametrize(
    ("deletion_time", "destroyed", "live"),
    [
        ("", False, True),
        ("2026-03-04T11:00:00.5Z", False, False),
        ("2026-03-04T12:00:00.999Z", False, False),
        ("2026-03-04T12:00:01Z", False, True),
        ("2026-03-04T14:00:00+02:00", False, False),
        ("", True, False),
    ],
)
def test_a_version_is_live_until_its_deletion_time(
    vault: RawVault, store: VaultSecretStore, deletion_time: str, destroyed: bool, live: bool
) -> None:
    version = {
        "created_time": CREATED,
        "deletion_time": deletion_time,
        "destroyed": destroyed,
    }
    vault.will(send_response(200, {"data": {"current_version": 4, "versions": {"4": version}}}))
    metadata = store.metadata("secret/a")
    assert (metadata.version, metadata.live) == (4, live)
    assert metadata.store_time == datetime(2026, 3, 4, 12, tzinfo=UTC)


def test_metadata_that_was_made_before_any_version_counts_as_none(
    vault: RawVault, store: VaultSecretStore
) -> None:
    vault.will(send_response(200, {"data": {"current_version": 0, "versions": {}}}))
    metadata = store.metadata("secret/a")
    assert (metadata.version, metadata.created_time, metadata.live) == (0, None, False)


@pytest.mark.parametrize("fields", [{"a": float("nan")}, {"a": "\ud800"}, {"a": object()}])
def test_fields_that_are_not_valid_json_are_rejected_before_sending(
    vault: RawVault, store: VaultSecretStore, fields: dict[str, object]
) -> None:
    with pytest.raises(RejectedError, match="not JSON"):
        store.write("secret/a", SecretFields(fields), cas=0)
    assert vault.requests == []


def test_a_kv_version_1_mount_is_detected_from_responses_if_the_mount_lookup_is_denied(
    vault: RawVault, store: VaultSecretStore
) -> None:
    vault.respond = lambda request: (
        errors(403, "preflight capability check returned 403")
        if "mounts" in request.path
        else send_response(200, {"data": {"KEY": VALUE}})
    )
    with pytest.raises(TransientError, match="not from a KV version 2 engine"):
        store.read("secret/a")


@pytest.mark.parametrize("odd", [10**400, 1e308, -1, True, "1h", None])
def test_a_token_with_a_malformed_ttl_is_treated_as_not_expiring(
    vault: RawVault, connect: Connect, odd: object
) -> None:
    vault.scripted = lambda _: True
    token_info = {"ttl": odd, "policies": [[None], "a", 7], "identity_policies": None}
    vault.will(send_response(200, {"data": token_info}))
    facts = connect(vault.address).token()
    assert (facts.policies, facts.ttl) == (frozenset({"a"}), None)


@pytest.mark.parametrize(
    ("read", "sent", "same"),
    [
        ({"a": [1, {"b": None}]}, {"a": [1, {"b": None}]}, True),
        (50, 50.0, True),
        (9007199254740992, 9007199254740993, True),
        (9007199254740992, 9007199254740994, False),
        (10**400, 1.0, False),
        (1, True, False),
        (0, False, False),
        ("1", 1, False),
        (None, False, False),
        ([1, 2], [1], False),
        ({"a": 1}, {"a": 1, "b": 2}, False),
        ({"a": None}, {"b": None}, False),
        ([], {}, False),
    ],
)
def test_data_is_compared_as_vault_keeps_it(read: object, sent: object, same: bool) -> None:
    assert is_same_json(read, sent) is same
