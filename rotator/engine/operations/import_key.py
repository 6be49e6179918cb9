"""Stores and adopts a customer's existing key (`customer import --key-column`)."""

from copy import replace

from rotator.core.customers.imported_key import build_import_ledger, has_adopted, has_other_key
from rotator.core.keys.model import IssuedKey
from rotator.core.ledger.edits import CreateLedger
from rotator.core.model.snapshot import ObservedSecret
from rotator.core.reasons import Reason
from rotator.core.target import Target
from rotator.engine.actions.attempt import ActionAttempt
from rotator.engine.actions.errors import ActionFailedError
from rotator.engine.context import Context
from rotator.engine.observation.observe import observe
from rotator.engine.observation.secret_fields import build_observed_secret
from rotator.engine.storage.audit import audit_command, run_audited
from rotator.engine.storage.key_records import cancel_enabling_for_adoption
from rotator.errors import STORE, RejectedError
from rotator.events import SecretPublish
from rotator.ports import SecretVersion
from rotator.secret import Secret, SecretFields


def import_key(
    context: Context, target: Target, key: IssuedKey, value: Secret, *, operator: str
) -> None:
    """Write a key into a customer's empty field, and record it as served. This is idempotent.

    Call this before the customer list names the customer. A daemon would otherwise create a first
    key, or rotate the imported key because of its age. Nothing is changed at OpenRouter.

    Raises:
        RejectedError: the customer has another key, or another process has changed the ledger.
        ServiceError, AuditUnavailableError: the secret or the ledger could not be written.
    """
    conflict = RejectedError(
        STORE,
        f"import the key of {target.name}",
        "another process has changed the customer",
        "repeat the import",
    )
    observation = observe(context, target)
    current = context.secrets.read(target.secret.path)
    snapshot = replace(observation.snapshot, secret=build_observed_secret(current, target.secret))
    if has_adopted(snapshot, key.hash):
        return
    if snapshot.observed_ledger.error or has_other_key(snapshot, key.hash):
        raise conflict
    audit_command(context, "adopt", target.name, operator, "", key.hash)
    cancel_enabling_for_adoption(context, key)
    attempt = ActionAttempt.start(context, observation, Reason.FIRST_SEEN)
    # The secret comes first, because a ledger whose key is not in the secret retires that key.
    snapshot = replace(snapshot, secret=_write_key(attempt, current, value))
    try:
        attempt.edit_ledger(CreateLedger(build_import_ledger(snapshot, key)))
    except ActionFailedError:
        raise conflict from None


def _write_key(attempt: ActionAttempt, current: SecretVersion, value: Secret) -> ObservedSecret:
    """Write the key by check-and-set, preserving the other fields, and return the new version."""
    context = attempt.context
    secret = attempt.snapshot.target.secret
    fields = (current.fields or SecretFields({})).with_key(secret.field, value)
    intent = attempt.build_intent(
        SecretPublish,
        "publish",
        key_hash=value.sha256(),
        path=secret.path,
        field=secret.field,
        base_version=current.version,
    )
    written = run_audited(
        context,
        intent,
        lambda: context.secrets.write(secret.path, fields, current.version),
        outcome_fields=lambda result: {"version": result.version},
    )
    return ObservedSecret(written.version, written.created_time, live=True)
