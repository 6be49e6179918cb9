"""Collects the current alerts about targets, the store and this host, and adds the account's.

Subjects and alert names are stored in the record of sent alerts. Renaming one sends its alert
again.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from rotator.core.formatting import capitalize_first, short_hash
from rotator.core.model.account_problems import AccountReport
from rotator.core.model.alerts import (
    QUESTION_SUBJECT,
    AlertSet,
    AlertSeverity,
    build_target_alerts,
    classify_outage,
    name_finding_alert,
)
from rotator.core.model.health import Health
from rotator.core.model.incidents import build_incident_alerts
from rotator.core.model.liveness import advise_on_rejected_reload
from rotator.core.model.snapshot import Snapshot
from rotator.core.planner.lost_limit import build_lost_limit_alerts
from rotator.core.planner.mass_replacement import (
    advise_mass_replacement,
    is_blocked_by_max_dead,
    with_shared_advice,
)
from rotator.core.reasons import Reason, TargetState
from rotator.core.rules.unused_key import build_unused_key_alerts
from rotator.core.scheduling.timestamps import MIN_TIMESTAMP
from rotator.core.spending.byok import build_byok_alerts
from rotator.core.spending.thresholds import build_limit_alert
from rotator.core.target import AccessState
from rotator.engine.context import Context, log
from rotator.engine.customers.registry import UNREADABLE_SUFFIX
from rotator.engine.reconcile import ReconcileReport
from rotator.engine.storage.incidents import read_incidents
from rotator.errors import AuditUnavailableError, ConfigurationError, ServiceError

GLOBAL_SUBJECT_PREFIX = "*"
"""Prefix of the alert subjects that are not targets."""

STORE_SUBJECT = f"{GLOBAL_SUBJECT_PREFIX}vault"
HEALTH_SUBJECT = f"{GLOBAL_SUBJECT_PREFIX}health"

_SERVED_KEY_REASONS = (Reason.DISABLED_BY_HAND, Reason.DISABLED, Reason.GONE, Reason.WRONG_ACCOUNT)


def collect_alerts(
    context: Context,
    reports: Mapping[str, ReconcileReport],
    roster_warnings: Mapping[str, str],
    account: AccountReport,
    store_title: str,
    *,
    will_retest: bool = False,
) -> dict[str, AlertSet]:
    """Return the alerts that the daemon and a single run have in common, by subject.

    Call this only while Vault is available and the process has started, because the result marks
    the Vault outage and the question to the operator as resolved.

    Args:
        reports: the last report of each target, by name.
        roster_warnings: maps the text of each warning about a customer list to its stable id.
        store_title: what messages call the store.
        will_retest: whether to leave out a target whose key was probably just deleted, because this
            process will find that out, and replace the key.
    """
    now = context.clock.now()
    blocked = (name for name, report in reports.items() if _awaits_replacement(context, report))
    advice = advise_mass_replacement(blocked, is_notification=True)
    reports = {
        name: report
        for name, report in reports.items()
        if not (will_retest and context.fleet.missing_keys.is_probably_deleted(report.snapshot))
    }
    warnings = {name: text for text, name in roster_warnings.items()}
    unreadable = {name: text for name, text in warnings.items() if name.endswith(UNREADABLE_SUFFIX)}
    roster_alerts = {name: text for name, text in warnings.items() if name not in unreadable}
    # These only say which limit applies to a customer, so they must page nobody.
    notices = (text for name, text in roster_alerts.items() if name.endswith((" idle", " cut")))
    ranks = dict.fromkeys(notices, (AlertSeverity.NOTICE, 0.0))
    recovery = f"{capitalize_first(store_title)} is available again, and rotator has resumed work"
    return {
        f"{GLOBAL_SUBJECT_PREFIX}customers": AlertSet(
            now, roster_alerts, legacy_names=roster_alerts, ranks=ranks
        ),
        # Under the subject above, a 0.10.0 replica would resolve these alerts at every heartbeat.
        f"{GLOBAL_SUBJECT_PREFIX}unreadable customers": AlertSet(now, unreadable),
        STORE_SUBJECT: AlertSet(now, resolved_message=recovery),
        _name_question_subject(context): AlertSet(now),  # answered, or we would not be running
        **collect_audit_alerts(context),
        **collect_incident_alerts(context),
        **account.build_alerts(),
        **dict(collect_target_alerts(reports, context.rate_limiter.blocked_reason(), advice)),
    }


def _awaits_replacement(context: Context, report: ReconcileReport) -> bool:
    """Return whether only `max_dead` blocks a target's repair, or will at its next reconcile.

    The first notification can precede some of those reconciles, but its command must be complete.
    """
    status = report.status
    if is_blocked_by_max_dead(status):
        return True
    if not context.fleet.dead_keys.is_counted(report.target.name):
        return False
    is_deleted = context.fleet.missing_keys.is_probably_deleted(report.snapshot)
    return status.hold is None and (is_deleted or not status.problem_reasons)


def collect_target_alerts(
    reports: Mapping[str, ReconcileReport],
    management_key_error: str | None,
    max_dead_advice: str = "",
) -> Iterator[tuple[str, AlertSet]]:
    """Yield each target's name and current alerts, based on its last reconcile report.

    A target whose findings are incomplete is skipped, unless its action failed, because a missing
    alert would count as resolved. A failure that is caused by a rejected management key is left to
    the global alert about that key.

    Args:
        management_key_error: why OpenRouter rejects the management key, or None.
        max_dead_advice: the next step for all targets that `max_dead` blocks.
    """
    for name, report in reports.items():
        status = with_shared_advice(report.status, max_dead_advice)
        plan = report.plan
        snapshot = report.snapshot
        if (
            plan is not None
            and not plan.has_complete_findings
            and (plan.action is None or not status.failure)
        ):
            continue
        if not report.target.is_configured:
            # Its own subject, because another configuration may have the target and its alerts.
            blocked = {
                short_hash(old.key or ""): f"{name}: {old.sentence}"
                for old in status.blocked_findings
            }
            if plan is not None:
                yield (
                    f"{GLOBAL_SUBJECT_PREFIX}removed {name}",
                    AlertSet(report.finished_at, blocked),
                )
            continue
        failure = status.failure
        if (
            management_key_error is not None
            and failure is not None
            and failure.reason is Reason.UNAUTHORISED
        ):
            failure = None
        alerts = dict(
            build_target_alerts(
                status.attention_findings, failure, report.finished_at, status.consumer_impact
            )
        )
        is_application = not report.target.is_customer
        ranks = {
            finding.sentence: (AlertSeverity.BLOCKING, 1.0)  # after the account's own problems
            for finding in status.attention_findings
            if is_application
            and (finding.state is TargetState.REFUSED or finding.reason is Reason.TOO_MANY_DEAD)
        }
        unchecked = _list_unchecked(snapshot)
        if snapshot is not None:
            spending = build_byok_alerts(snapshot)
            ranks |= dict.fromkeys(spending.values(), (AlertSeverity.OVERSPENDING, 0.0))
            if limit_alert := build_limit_alert(snapshot):
                alert_name, text, severity = limit_alert
                spending[alert_name] = text
                ranks[text] = (severity, 0.0)
            if snapshot.access is AccessState.ENDED:
                # If these counted as resolved, a 0.11.0 replica would send them at every poll.
                unchecked += tuple(spending)
            else:
                alerts |= spending
            alerts |= build_lost_limit_alerts(snapshot)
            alerts |= build_unused_key_alerts(snapshot)
        # A reconcile that failed early has not checked everything. The early time resolves nothing.
        is_complete = plan is not None and plan.has_complete_findings
        observed_at = report.finished_at if is_complete else MIN_TIMESTAMP
        alert_set = AlertSet(
            observed_at, alerts, ranks=ranks, unchecked=unchecked, is_application=is_application
        )
        yield name, alert_set


def _list_unchecked(snapshot: Snapshot | None) -> tuple[str, ...]:
    """Return the names of the alerts that need a lookup of the served key, if there was none."""
    if snapshot is None or (served := snapshot.served) is None or snapshot.find_lookup(served.hash):
        return ()
    names = (name_finding_alert(reason, served.hash) for reason in _SERVED_KEY_REASONS)
    return (*names, name_finding_alert(Reason.TOO_MANY_DEAD, None))


def build_health_alerts(context: Context, health: Health, subject: str) -> dict[str, AlertSet]:
    """Return the alert about a lasting failure, which only evidence of success resolves.

    Args:
        subject: identifies what has failed, so that a healthy process beside it resolves nothing.
    """
    host = context.identity.host
    alerts = {}
    if health.lasting_error is not None:
        alerts["failing"] = (
            f"rotator on {host} has been unable to rotate or monitor keys for at least an hour, "
            f"and keeps trying. {health.lasting_error}"
        )
    elif not health.has_succeeded:
        return {}
    resolved_message = f"rotator on {host} works again"
    return {subject: AlertSet(context.clock.now(), alerts, resolved_message=resolved_message)}


def collect_incident_alerts(context: Context) -> dict[str, AlertSet]:
    """Return an alert for each recent incident, or no subject if the incidents cannot be read."""
    now = context.clock.now()
    incidents = read_incidents(context.ledgers)
    if incidents is None:
        return {}
    return {f"{GLOBAL_SUBJECT_PREFIX}incidents": build_incident_alerts(incidents, now)}


def collect_audit_alerts(context: Context) -> dict[str, AlertSet]:
    """Check whether the audit trail is writable, and return the alerts for this host."""
    try:
        context.audit.check()
    except AuditUnavailableError as error:
        # Later errors with this cause count as logged, so the first must be.
        log.error("the audit trail cannot be written: %s", error)
        return build_audit_alerts(context, error)
    return build_audit_alerts(context, None)


def build_audit_alerts(
    context: Context, error: AuditUnavailableError | None
) -> dict[str, AlertSet]:
    """Return the alerts about this host's audit trail. `error` is None if the trail is writable.

    The subject includes the host name, because other hosts have their own audit trails.
    """
    host = context.identity.host
    alerts = {}
    if error is not None:
        alerts["unwritable"] = (
            f"{host} changes no key, because it cannot write the audit trail: {error}. "
            "Run `rotator check` on that host"
        )
    resolved_message = f"{host} can write its audit trail again"
    return {
        f"{GLOBAL_SUBJECT_PREFIX}trail {host}": AlertSet(
            context.clock.now(), alerts, resolved_message=resolved_message
        )
    }


def build_outage_alerts(
    store_title: str, cause: str, error: ServiceError | None = None
) -> dict[str, AlertSet]:
    """Return the alert, by subject, for a store that cannot be used.

    The alert is sent once for the outage, and once for each later kind of `error`.
    """
    text = f"No key is changed until {store_title} is available again; served keys keep working. {cause}"
    names = filter(None, ("away", classify_outage(error)))
    # The early time resolves no other kind, so that causes that alternate are not sent again.
    return {STORE_SUBJECT: AlertSet(MIN_TIMESTAMP, dict.fromkeys(names, text))}


def build_configuration_alerts(
    context: Context, error: ConfigurationError | None
) -> dict[str, AlertSet]:
    """Return the alerts about this host's configuration. `error` is None if a run can use it."""
    host = context.identity.host
    text = f"{host} changes no key until its configuration is corrected: {error}"
    alerts = {"unusable": text} if error is not None else {}
    resolved_message = f"{host} can use its configuration again"
    return {
        f"{GLOBAL_SUBJECT_PREFIX}configuration {host}": AlertSet(
            context.clock.now(), alerts, resolved_message=resolved_message
        )
    }


def build_reload_alerts(
    context: Context, error: str | None, *, needs_restart: bool
) -> dict[str, AlertSet]:
    """Return the alert about a daemon's rejected reload. `error` is None if there is none.

    The subject names the process, so that no replica or single run on its host resolves the alert.
    """
    daemon = f"rotator on {context.identity.host}"
    alerts = {}
    if error is not None:
        advice = capitalize_first(advise_on_rejected_reload(needs_restart=needs_restart))
        alerts["restart" if needs_restart else "invalid"] = (
            f"{daemon} rejected a reload, and keeps its previous configuration ({error}). {advice}"
        )
    resolved_message = f"{daemon} has accepted its configuration file again"
    return {
        f"{GLOBAL_SUBJECT_PREFIX}reload {context.identity.holder}": AlertSet(
            context.clock.now(), alerts, resolved_message=resolved_message
        )
    }


def operator_action_alerts(context: Context, question: str) -> dict[str, AlertSet]:
    """Return the alert, by subject, for a question that an operator must answer."""
    text = f"No key is changed until you answer this: {question}"
    return {_name_question_subject(context): AlertSet(context.clock.now(), {"asked": text})}


def _name_question_subject(context: Context) -> str:
    """Each instance has its own subject, or a healthy daemon would resolve a stray's question."""
    return f"{QUESTION_SUBJECT} {context.identity.instance}"
