"""How a target continues after `rotator store restore`, and what its ledger then records.

The backup serves key A. B is older than A, and C and D were created after the backup.
"""

from copy import replace

from rotator.core.keys.attachments import Attachment, AttachmentKind
from rotator.core.ledger.model import AbandonedAttempt, Deactivation, RemovalMode
from rotator.core.model.application_files import ObservedFile
from rotator.core.model.snapshot import ObservedLedger, ObservedValue
from rotator.core.operations.restore import (
    RestoreAction,
    RestoreDecision,
    RestoreEvidence,
    decide_restore,
    has_lost_access,
    mark_disabled_keys,
    rebuild_ledger,
)
from rotator.core.reasons import Reason
from rotator.core.target import AccessState, HookEvent, HookInfo, OnDisabledAction
from tests.support.samples.builders import (
    ABSENT,
    DAY,
    HOUR,
    NO_SECRET,
    NOW,
    OTHER_NONCE,
    A,
    B,
    C,
    D,
    h,
    issued,
    ledger,
    marked,
    observed_secret,
    policy,
    quarantined,
    retiring,
    served,
    snapshot,
    target,
)
from tests.support.tables import cases

KEY_A = issued(A)
KEY_B = issued(B, created_at=NOW - 50 * DAY)
KEY_C = issued(C, created_at=NOW - 2 * DAY)
KEY_D = issued(D, created_at=NOW - DAY)
PASTED_C = replace(KEY_C, name="from the console")

BACKUP = ledger(delivered_key=A, has_complete_spending=True)
WITH_B = replace(BACKUP, retiring=(retiring(B),))
LEAKED = ledger(served=served(compromised=True))
AT_LIMIT = ledger(deactivation=Deactivation(Reason.OVER_LIMIT, NOW - 3 * DAY))

FOREIGN = h("a password")
PUSH = (HookInfo(id="push", on=HookEvent.PUBLISHED, is_push=True),)
UNREADABLE = (ObservedFile("/app/.env", problem="cannot be read"),)
CUSTOMER = target(name="customers/acme")
SUSPENDED_CUSTOMER = replace(CUSTOMER, access=AccessState.SUSPENDED)


class Restore:
    """The restore of one target, whose existing keys are `keys`.

    `field` is the key in the secret. It comes from the backup, unless the store's file has survived
    (`has_file`). Other keyword arguments change the snapshot.
    """

    def __init__(
        self,
        *keys,
        backup=BACKUP,
        field=A,
        has_file=False,
        deleted=(),
        will_reactivate=False,
        **changes,
    ):
        changes.setdefault("secret", observed_secret(value=ObservedValue(field)))
        self.snapshot = snapshot(observed_ledger=ObservedLedger(7, NOW - HOUR, backup), **changes)
        self.evidence = RestoreEvidence(
            {key.hash: key for key in keys},
            has_file=has_file,
            deleted=frozenset(deleted),
            will_reactivate=will_reactivate,
        )

    def decide(self):
        return decide_restore(self.snapshot, self.evidence)

    def rebuild(self):
        """Write the decision to the secret, as the command does, and return the new ledger."""
        decision = self.decide()
        observed = self.snapshot
        if decision.key is not None:
            observed = replace(observed, secret=observed_secret(4, decision.key))
        elif decision.empties_field:
            observed = replace(observed, secret=observed_secret(4, value=ABSENT))
        return rebuild_ledger(observed, self.evidence, decision, "ops")


def disabled(key):
    return replace(key, disabled=True)


def expired(key):
    return replace(key, expires_at=NOW - HOUR)


def files(*digests):
    """Build one application file for each key."""
    return tuple(ObservedFile(f"/{digest}/.env", frozenset({digest})) for digest in digests)


# The decision.


@cases(
    ("restore", "kept"),
    {
        "nothing has changed": (Restore(KEY_A), A),
        "the store's file has a newer key": (Restore(KEY_A, KEY_C, field=C, has_file=True), C),
        "the store's file has a pasted key": (Restore(KEY_A, PASTED_C, field=C, has_file=True), C),
        "an application has a newer key": (Restore(KEY_A, KEY_C, files=files(C)), C),
        "applications have different keys": (Restore(KEY_C, KEY_D, files=files(C, D)), D),
        "a key that the backup lacks is newer, whatever its date": (
            Restore(KEY_A, replace(KEY_C, created_at=None), files=files(A, C)),
            C,
        ),
        "an application was rolled back after the backup": (
            Restore(KEY_A, KEY_B, backup=WITH_B, files=files(B)),
            B,
        ),
        "an application is behind the store's file": (
            Restore(KEY_A, KEY_B, backup=WITH_B, files=files(B), has_file=True),
            A,
        ),
        "an application still awaits the backup's key": (
            Restore(KEY_A, KEY_B, backup=replace(WITH_B, delivered_key=B), files=files(B)),
            A,
        ),
        "an application has a disabled key": (
            Restore(KEY_A, disabled(KEY_B), backup=WITH_B, files=files(B)),
            A,
        ),
        "an application confirms the key despite a newer one": (
            Restore(KEY_A, KEY_C, files=files(A)),
            A,
        ),
        "the store's file confirms the key despite a newer one": (
            Restore(KEY_A, KEY_C, has_file=True),
            A,
        ),
        "the newer key that a hook pushed is disabled": (
            Restore(KEY_A, disabled(KEY_C), has_file=True, hooks=PUSH),
            A,
        ),
        "the newer key is from an abandoned attempt": (
            Restore(
                KEY_A,
                replace(KEY_C, name=marked(OTHER_NONCE)),
                backup=ledger(abandoned=(AbandonedAttempt(OTHER_NONCE),)),
            ),
            A,
        ),
        "the newer key was never served": (
            Restore(
                KEY_A,
                KEY_C,
                backup=ledger(retiring=(retiring(C, Reason.NEVER_SERVED),)),
                hooks=PUSH,
            ),
            A,
        ),
    },
)
def test_a_target_keeps_the_newest_working_key_that_its_applications_have(restore, kept):
    assert restore.decide() == RestoreDecision(RestoreAction.KEEP, kept)
    assert restore.rebuild().served.hash == kept


@cases(
    "restore",
    {
        "the value of a newer key is lost": Restore(KEY_A, KEY_C),
        "a hook may have pushed a newer key": Restore(KEY_A, KEY_C, has_file=True, hooks=PUSH),
        "an unreadable file may have a newer key": Restore(
            KEY_A, KEY_C, has_file=True, files=UNREADABLE
        ),
        "the key was deleted": Restore(),
        "the key and the field were deleted": Restore(field=None, has_file=True),
        "a target that the backup lacks has a deleted key": Restore(
            backup=None, field=C, has_file=True, deleted=[C]
        ),
        "the key has expired": Restore(expired(KEY_A)),
        "a newer key has expired": Restore(expired(KEY_C)),
        "the key has leaked, and still works": Restore(KEY_A, backup=LEAKED),
        "a customer's imported key has leaked, and still works": Restore(
            KEY_A,
            backup=ledger(served=served(compromised=True, created_by_rotator=False)),
            has_file=True,
            target=CUSTOMER,
        ),
        "the key has leaked, and is disabled": Restore(disabled(KEY_A), backup=LEAKED),
        "the policy replaces disabled keys": Restore(
            disabled(KEY_A), target=target(policy=policy(on_disabled=OnDisabledAction.ROTATE))
        ),
        "a customer's lost key works": Restore(disabled(KEY_A), KEY_C, target=CUSTOMER),
        "a rollback may explain the disabled key": Restore(disabled(KEY_A), KEY_B, backup=WITH_B),
        "the field is empty, and only the newest key is disabled": Restore(
            KEY_A, disabled(KEY_C), field=None, has_file=True
        ),
    },
)
def test_a_target_gets_a_new_key_if_its_key_is_lost_or_invalid(restore):
    assert restore.decide().action is RestoreAction.REPLACE
    rebuilt = restore.rebuild()
    assert (rebuilt.hold, rebuilt.deactivation) == (None, None)


@cases(
    "restore",
    {
        "the backup's key": Restore(disabled(KEY_A)),
        "a newer key": Restore(disabled(KEY_C)),
        "a newer key than the one that was at its limit": Restore(disabled(KEY_C), backup=AT_LIMIT),
        "the key in the store's file, although an old key works": Restore(
            disabled(KEY_A), KEY_B, backup=WITH_B, has_file=True
        ),
    },
)
def test_a_target_is_put_on_hold_if_its_current_key_was_disabled_outside_rotator(restore):
    assert restore.decide().action is RestoreAction.WAIT
    rebuilt = restore.rebuild()
    assert rebuilt.hold.reason is Reason.HELD
    assert not rebuilt.is_suspended_or_ended()


@cases(
    "restore",
    {
        "the key is disabled": Restore(disabled(KEY_A), target=CUSTOMER),
        "the key is deleted": Restore(target=CUSTOMER),
        "the field holds a foreign value": Restore(field=FOREIGN, has_file=True, target=CUSTOMER),
        "the backup lacks the customer": Restore(
            disabled(KEY_C), backup=None, secret=NO_SECRET, target=CUSTOMER
        ),
        "a reactivation is scheduled": Restore(
            disabled(KEY_A), target=SUSPENDED_CUSTOMER, will_reactivate=True
        ),
    },
)
def test_a_customer_without_a_working_key_is_suspended_until_an_operator_decides(restore):
    assert restore.decide().action is RestoreAction.WAIT
    assert restore.rebuild().deactivation == Deactivation(Reason.SUSPENDED, NOW, "ops", locked=True)


@cases(
    "restore",
    {
        "the customer is suspended in the backup too": Restore(
            disabled(KEY_A), target=SUSPENDED_CUSTOMER
        ),
        "rotator had disabled the key at its limit": Restore(disabled(KEY_A), backup=AT_LIMIT),
        "an imported key has expired": Restore(
            expired(KEY_A), backup=ledger(served=served(created_by_rotator=False))
        ),
        "a temporary key has expired": Restore(
            expired(KEY_A), backup=ledger(served=served(temporary=True))
        ),
        "the field holds a foreign value": Restore(
            KEY_A, KEY_C, field=FOREIGN, has_file=True, files=files(A)
        ),
        "the target has never had a key": Restore(backup=ledger(served=None), field=None),
    },
)
def test_a_restore_neither_replaces_a_key_nor_stops_a_target_whose_state_is_intended(restore):
    assert restore.decide() == RestoreDecision(RestoreAction.LEAVE)
    rebuilt = restore.rebuild()
    assert (rebuilt.hold, rebuilt.deactivation) == (None, restore.snapshot.ledger.deactivation)


@cases(
    ("restore", "empties"),
    {
        "a lost key has replaced the backup's key": (Restore(KEY_A, KEY_C), True),
        "a lost key has replaced the invalid key in the store's file": (
            Restore(disabled(KEY_A), KEY_C, has_file=True),
            True,
        ),
        "a lost key has replaced a deleted key that the backup lacks": (
            Restore(replace(KEY_D, created_at=None), field=C, deleted=[C], has_file=True),
            True,
        ),
        "not without a newer key": (Restore(expired(KEY_A)), False),
        "not while an application may use the key": (
            Restore(KEY_A, KEY_C, has_file=True, hooks=PUSH),
            False,
        ),
        "not with text around the key": (
            Restore(
                KEY_A,
                KEY_C,
                secret=observed_secret(value=ObservedValue(A, has_surrounding_text=True)),
            ),
            False,
        ),
        "not with a foreign value": (Restore(disabled(KEY_C), field=FOREIGN, has_file=True), False),
        "not if it is empty already": (Restore(KEY_C, field=None), False),
    },
)
def test_the_field_is_emptied_so_that_the_next_key_inherits_from_the_newest_key(restore, empties):
    assert restore.decide().empties_field is empties


# The new ledger.


def test_restoring_a_current_backup_keeps_the_records_of_all_keys():
    rebuilt = Restore(KEY_A, KEY_B, backup=WITH_B, has_file=True).rebuild()
    assert replace(rebuilt, served=WITH_B.served) == WITH_B
    assert rebuilt.served.due_from == WITH_B.served.due_from
    assert not rebuilt.served.has_removal_claim


def test_a_new_target_without_keys_gets_its_first_ledger_from_the_next_run():
    assert Restore(backup=None, secret=NO_SECRET).rebuild() is None


@cases("field", {"an empty field": None, "a foreign value": FOREIGN})
def test_a_key_that_has_left_the_field_retires(field):
    rebuilt = Restore(KEY_A, field=field, has_file=True).rebuild()
    assert rebuilt.served is None
    assert [(key.hash, key.since) for key in rebuilt.retiring] == [(A, NOW)]


def test_a_key_that_must_be_replaced_is_due_even_if_the_restore_is_interrupted():
    rebuilt = Restore(KEY_A, KEY_C, has_file=True, hooks=PUSH).rebuild()
    assert rebuilt.served.due_from + policy().every <= NOW


def test_a_deleted_key_counts_as_deleted_by_rotator_so_that_max_dead_does_not_apply():
    assert Restore().rebuild().served.delete_claimed


def test_the_spending_history_is_incomplete_if_the_backup_s_key_was_deleted():
    assert not Restore().rebuild().has_complete_spending


@cases(("key", "inherits"), {"a rotated key": (KEY_C, True), "a pasted key": (PASTED_C, False)})
def test_only_a_key_from_a_rotation_has_its_predecessor_s_guardrail(key, inherits):
    guardrail = Attachment(AttachmentKind.GUARDRAIL, "strict")
    backup = ledger(served=served(attached=(guardrail,)))
    rebuilt = Restore(KEY_A, key, backup=backup, field=C, has_file=True).rebuild()
    assert (guardrail in rebuilt.served.attached) is inherits


@cases(
    "restore",
    {
        "the store's file is lost": Restore(KEY_A, KEY_B, backup=WITH_B),
        "the store's file has another key": Restore(
            KEY_A, KEY_B, KEY_C, backup=WITH_B, field=C, has_file=True
        ),
        "the store's file has no key": Restore(
            KEY_A, KEY_B, backup=WITH_B, field=None, has_file=True
        ),
    },
)
def test_an_old_key_that_may_have_been_served_since_the_backup_gets_a_new_grace_period(restore):
    assert restore.rebuild().find_retiring_key(B).since == NOW


def test_an_old_key_that_an_operator_has_retired_gets_no_new_grace_period():
    entry = retiring(B, Reason.RETIRED)
    assert Restore(KEY_A, KEY_B, backup=ledger(retiring=(entry,))).rebuild().retiring == (entry,)


def test_a_quarantined_key_counts_as_leaked_and_keeps_its_dates():
    rebuilt = Restore(KEY_A, disabled(KEY_B), backup=ledger(retiring=(quarantined(B),))).rebuild()
    assert rebuilt.retiring == (quarantined(B, compromised=True),)


def test_a_lost_key_retires_with_a_full_grace_period():
    (entry,) = Restore(KEY_A, KEY_C, has_file=True).rebuild().retiring
    assert (entry.hash, entry.since, entry.removal) == (C, NOW, RemovalMode.AFTER_GRACE)


def test_an_unknown_key_that_rotator_did_not_create_is_never_retired():
    rebuilt = Restore(KEY_A, PASTED_C, KEY_D, field=C, has_file=True, files=files(D)).rebuild()
    assert [key.hash for key in rebuilt.list_tracked_keys()] == [D, A]


@cases(
    ("restore", "deleted"),
    {
        "an old key": (Restore(KEY_A, backup=WITH_B), [B]),
        "the backup's key, if a newer key exists": (Restore(KEY_C), [A]),
        "an unknown key in an application's file": (
            Restore(KEY_A, files=files(C), deleted=[C]),
            [C],
        ),
        "not another account's key in that file": (Restore(KEY_A, files=files(C)), []),
        "not the served key, which must be replaced first": (
            Restore(KEY_A, field=C, has_file=True, files=files(C), deleted=[C]),
            [],
        ),
        "not the key whose limit the next key inherits": (Restore(field=None, has_file=True), []),
    },
)
def test_a_key_that_no_longer_exists_is_recorded_as_deleted(restore, deleted):
    assert [key.hash for key in restore.rebuild().deleted] == deleted


@cases(
    "restore",
    {
        "its delivery was pending in the backup": Restore(KEY_A, backup=ledger(delivered_key=B)),
        "a rollback may have pushed an old key": Restore(KEY_A, KEY_B, backup=WITH_B, hooks=PUSH),
        "one file lacks the newer key": Restore(KEY_A, KEY_C, files=files(A, C)),
        "the newer key has spent nothing": Restore(KEY_A, replace(KEY_C, usage=0), files=files(C)),
        "a push hook may have missed the newer key": Restore(
            KEY_A, KEY_C, files=files(C), hooks=PUSH
        ),
        "a pasted key has spent nothing": Restore(
            KEY_A, replace(PASTED_C, usage=0), field=C, has_file=True
        ),
        "a new target's first key has spent nothing": Restore(
            replace(KEY_C, usage=0), backup=None, field=C, has_file=True
        ),
    },
)
def test_a_kept_key_is_delivered_if_an_application_may_lack_it(restore):
    assert restore.rebuild().is_delivery_pending


@cases(
    "restore",
    {
        "the backup's key was delivered": Restore(KEY_A, KEY_B, backup=WITH_B),
        "a hook had no other key to push": Restore(KEY_A, hooks=PUSH),
        "the store's file shows which key was pushed": Restore(
            KEY_A, KEY_B, backup=WITH_B, hooks=PUSH, has_file=True
        ),
        "the application spends with the newer key": Restore(KEY_A, KEY_C, files=files(C)),
        "a new target has imported the application's key": Restore(
            replace(PASTED_C, usage=0), backup=None, secret=NO_SECRET, files=files(C)
        ),
        "the key is about to be replaced": Restore(expired(KEY_A), backup=ledger(delivered_key=B)),
    },
)
def test_a_restore_delivers_no_key_needlessly(restore):
    rebuilt = restore.rebuild()
    assert rebuilt.delivered_key == rebuilt.served.hash


# Rules that also apply to the ledgers of targets that are not configured.


def test_every_disabled_key_is_treated_as_leaked():
    result = mark_disabled_keys(WITH_B, {A: disabled(KEY_A), B: disabled(KEY_B)}, NOW)
    assert result.served == served(compromised=True, disable_claimed=True)
    assert result.retiring == (retiring(B, compromised=True, disabled_at=NOW),)


@cases(
    ("backup", "key"),
    {
        "a key of another installation": (ledger(served=served(borrowed=True)), KEY_A),
        "a key that was never served": (
            ledger(retiring=(retiring(B, Reason.NEVER_SERVED),)),
            KEY_B,
        ),
    },
)
def test_some_disabled_keys_are_not_treated_as_this_target_s_leak(backup, key):
    assert mark_disabled_keys(backup, {key.hash: disabled(key)}, NOW) == backup


@cases(
    ("backup", "keys", "is_lost"),
    {
        "the only key is disabled": (BACKUP, [disabled(KEY_A)], True),
        "the key that was at its limit is deleted": (AT_LIMIT, [], True),
        "not if a newer key works": (BACKUP, [disabled(KEY_A), KEY_C], False),
        "not if the customer had no key": (ledger(served=None), [], False),
        "not if the customer had ended": (
            ledger(deactivation=Deactivation(Reason.ENDED, NOW - DAY)),
            [],
            False,
        ),
    },
)
def test_access_was_lost_if_the_backup_grants_it_but_no_key_works(backup, keys, is_lost):
    assert has_lost_access(backup, keys, NOW) is is_lost
