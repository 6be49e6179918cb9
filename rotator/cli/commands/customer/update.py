"""Calls the services that update and suspend customers, and prints their results."""

import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from copy import replace
from functools import partial
from typing import Any

import click

from rotator.cli.common.json_output import outcome_to_json
from rotator.cli.common.options import format_command
from rotator.cli.common.outcome_output import outcomes_exit_code
from rotator.cli.common.session import interruptible_caller, is_confirmed
from rotator.cli.output import echo, print_failure, print_json, print_terminal_hint, warn
from rotator.config import Config
from rotator.core.customers.group import Group
from rotator.core.customers.scheduled_settings import format_upcoming_changes, is_schedule
from rotator.core.customers.settings import DEFAULT, Customer
from rotator.core.customers.sync import find_early_increase_end
from rotator.core.formatting import (
    format_configured_limit,
    format_exact_money,
    format_names,
    format_utc_day,
    short_hash,
)
from rotator.core.keys.model import get_limit_period_start
from rotator.core.model.outcome import Outcome, ResultCode
from rotator.core.reasons import Reason
from rotator.core.target import AccessState, SecretRef
from rotator.services.customers.changes import MassStop, require_customer_ref
from rotator.services.customers.suspension import (
    SUSPENDED_SETTINGS,
    SuspensionRequest,
    SuspensionResult,
    suspend_customers,
)
from rotator.services.customers.update import (
    CustomerChange,
    CustomerOutcome,
    CustomerUpdateRequest,
    update_customers,
)


def run_update(config: Config, request: CustomerUpdateRequest, *, as_json: bool) -> int:
    """Update customers, print each outcome as it arrives, and return the exit code."""
    group = request.customers.primary_group
    on_outcome = (lambda _: None) if as_json else partial(_print_update_outcome, config, group)
    with interruptible_caller() as caller:
        result = update_customers(config, request, caller, _confirm_mass_stop, on_outcome)
    outcomes = [target.outcome for target in result.outcomes]
    if as_json:
        _print_json(
            outcomes, {target.outcome.name: target.key_location for target in result.outcomes}
        )
    else:
        if request.settings.get("limit") == 0:  # An operator may mean no limit by 0.
            print_terminal_hint(
                "A limit of $0 rejects every request; `--limit unlimited` means no limit."
            )
        _explain_resume(outcomes)
    for change in result.changes:
        if change.credit_note:  # Also with --json, and if the key could not be changed yet.
            warn(f"{group.name}/{change.customer}: {change.credit_note}")
    if request.is_resume:
        _warn_of_reopened_access(group, result.changes)
    return outcomes_exit_code(outcomes, management_key_rejected=result.management_key_rejected)


def run_suspension(config: Config, request: SuspensionRequest, *, as_json: bool) -> int:
    """Suspend customers, print the outcomes, and return the exit code."""
    with interruptible_caller() as caller:
        result = suspend_customers(config, request, caller, _confirm_mass_stop)
    outcomes, locations = result.outcomes, request.customers.key_locations()
    if as_json:
        for line in _describe_cancellations(result):
            warn(line)
        _print_json(outcomes, locations)
    else:
        for outcome in outcomes:
            _print_outcome(config, outcome, SUSPENDED_SETTINGS, locations[outcome.name])
        for line in _describe_cancellations(result):
            echo(line)
        _explain_resume(outcomes)
    return outcomes_exit_code(outcomes)


def _describe_cancellations(result: SuspensionResult) -> Iterator[str]:
    """Yield a line for each scheduled reactivation that the suspension has cancelled."""
    for customer, times in result.cancelled_reactivations.items():
        for time in times:
            yield f"{customer}: cancelled the reactivation scheduled for {time:%Y-%m-%d %H:%M} UTC"


def _confirm_mass_stop(mass_stop: MassStop) -> bool:
    """Ask before stopping more customers than `max_ended`, and return whether the answer is yes.

    Without a terminal, raises a usage error that asks for ``--yes``.
    """
    stopped = mass_stop.stopped
    summary = (
        f"This cuts off {len(stopped)} of {mass_stop.total} customers: {format_names(stopped)}"
    )
    if not os.isatty(0):
        raise click.UsageError(f"nothing was changed. {summary}. To proceed anyway, add --yes")
    return is_confirmed(f"{summary}. Continue?")


def _print_json(outcomes: Sequence[Outcome], locations: Mapping[str, SecretRef]) -> None:
    """Print a single outcome as a top-level object, or several as a list under ``targets``.

    `locations` has the secret and field of each target's key, by target name.
    """
    entries = [
        outcome_to_json(
            outcome,
            key=outcome.new,
            secret=locations[outcome.name].path,
            field=locations[outcome.name].field,
            secret_version=outcome.version,
        )
        for outcome in outcomes
    ]
    print_json(entries[0] if len(entries) == 1 else {"targets": entries})


def _print_update_outcome(config: Config, group: Group, target: CustomerOutcome) -> None:
    """Print one target's outcome. Outside the primary group, only the state applies."""
    settings = target.change.settings
    if target.is_primary:
        upcoming = _describe_upcoming(group, target.change)
        effect = _describe_effect(group, target.change)
        _print_outcome(config, target.outcome, effect, target.key_location, upcoming)
    else:
        state = {name: value for name, value in settings.items() if name == "state"}
        _print_outcome(config, target.outcome, state, target.key_location)


def _describe_effect(group: Group, change: CustomerChange) -> dict[str, str]:
    """Return the changed settings as ``old -> new``, with the limit in force instead of the option.

    A new schedule is shown alone, because it begins with the current value.
    """
    settings = change.settings
    if change.before is not None and "state" in settings:
        return dict(settings)
    old = _format_settings(group, change.before or change.after)
    new = _format_settings(group, change.after)
    effect = {name: settings[name] for name in ("state", "plan", "policy") if name in settings}
    effect["limit"] = f"still {new['limit']}" if change.before else new["limit"]
    for name in effect.keys() & new.keys():
        if is_schedule(name, settings.get(name)):
            effect[name] = settings[name]
        elif old[name] != new[name]:
            effect[name] = f"{old[name]} -> {new[name]}"
    credit = settings.get("limit")
    if isinstance(credit, float) and is_schedule("plan", settings.get("plan")):
        effect["prepaid limit"] = format_exact_money(credit)  # It applies once that plan begins.
    return effect


def _format_settings(group: Group, customer: Customer) -> dict[str, str]:
    """Return a customer's plan, limit and policy for display. A schedule replaces its value."""
    key = group.resolve_key_settings(customer)
    return {
        "plan": customer.plan or DEFAULT,
        "limit": "not set" if key.limit is None else format_configured_limit(key),
        "policy": customer.policy or DEFAULT,
    } | {name: text for name, text in customer.schedules.items() if name != "state"}


def _print_outcome(
    config: Config,
    outcome: Outcome,
    settings: Mapping[str, Any],
    location: SecretRef,
    upcoming: Iterable[str] = (),
) -> None:
    """Print one line: a customer's changed settings and served key, or why the change failed.

    For a suspended or ended customer, the line instead says that all its keys are disabled. It adds
    the state's new schedule or, unless the state itself was set, the changes that apply once the
    customer is active. A failure goes to standard error.
    """
    if outcome.verdict is not ResultCode.DONE:
        print_failure(f"{outcome.name}: {outcome.detail}")
        return
    changed = ", ".join(f"{name} {value}" for name, value in settings.items())
    parts = [part for part in (changed, *upcoming) if part]
    if outcome.reason in (Reason.SUSPENDED, Reason.ENDED):
        if is_schedule("state", settings.get("state")):
            pending = f"; {changed}"
        elif parts and "state" not in settings:
            pending = f"; once it is active: {'; '.join(parts)}"
        else:
            pending = ""
        keys = outcome.detail.rstrip(".") or "all its keys are disabled"
        echo(f"{outcome.name} is {outcome.reason}: {keys}{pending}")
        return
    if outcome.new is not None:
        file_or_secret = config.locate_file(location.path) or location.path
        parts.append(f"its key {short_hash(outcome.new)} is in {file_or_secret}")
    if outcome.detail:
        parts.append(outcome.detail)
    echo(f"{outcome.name}: {'; '.join(parts)}")


def _describe_upcoming(group: Group, change: CustomerChange) -> Iterator[str]:
    """Yield what will change later: a temporary limit increase, and schedules of other settings."""
    customer = change.after
    if increase := _describe_increase(group, change):
        yield increase
    schedules = {
        name: text for name, text in customer.schedules.items() if name not in change.settings
    }
    if upcoming := format_upcoming_changes(schedules, change.at):
        yield upcoming


def _describe_increase(group: Group, change: CustomerChange) -> str:
    """Say when a temporary limit increase ends or that the change has ended it, or return ""."""
    before, after = change.before, change.after
    limit = format_configured_limit(group.resolve_key_settings(after))
    if before and group.effective_increase(before) and after.limit_increase is None:
        has_new_period = group.resolve_period(before) != group.resolve_period(after)
        cause = " because the period has changed" if has_new_period else ""
        return f"the temporary increase has ended{cause}"
    if (increase := group.effective_increase(after)) is None:
        return ""
    if day := find_early_increase_end(group, change.customer, after, change.at):
        return f"the increase to {limit} lasts until {format_utc_day(day)}, when a scheduled change ends it"
    regular = format_configured_limit(
        group.resolve_key_settings(replace(after, limit_increase=None))
    )
    end = f"the increase to {limit} lasts until {format_utc_day(increase.until)}; from then on {regular}"
    if get_limit_period_start(group.resolve_period(after), increase.until) == increase.until:
        return end  # The spending starts again at that moment.
    return f"{end}, so requests will be rejected if more than that is already spent"


def _warn_of_reopened_access(group: Group, changes: Iterable[CustomerChange]) -> None:
    """Name the resumed customers who had ended, such as a trial that expired during a suspension."""
    ids = [
        change.customer
        for change in changes
        if change.error is None and change.before and change.before.access is AccessState.ENDED
    ]
    if ids:
        undo = format_command("customer", "end", *(f"{group.name}/{customer}" for customer in ids))
        warn(
            f"reopened the access of {format_names(ids)}, which had ended. To undo that, run `{undo}`"
        )


def _explain_resume(outcomes: Iterable[Outcome]) -> None:
    """On a terminal, print the command that resumes the suspended or ended customers, if any."""
    stopped = [
        outcome for outcome in outcomes if outcome.reason in (Reason.SUSPENDED, Reason.ENDED)
    ]
    if not stopped:
        return
    ids = dict.fromkeys(require_customer_ref(outcome.name).customer_id for outcome in stopped)
    deleted_at = min((outcome.until for outcome in stopped if outcome.until), default=None)
    deadline = (
        f" After {format_utc_day(deleted_at)}, resuming creates new keys." if deleted_at else ""
    )
    command = format_command("customer", "resume", *ids)
    print_terminal_hint(f"`{command}` enables the same keys again.{deadline}")
