"""Imports a parsed CSV file: validates all rows, previews the changes, and writes the list.

An import changes only the customer list. The daemon creates and updates the keys afterwards.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass
from datetime import datetime

from rotator.config import Config
from rotator.core.customers.group import Group
from rotator.core.customers.roster import Roster, SyncResult
from rotator.core.customers.scheduled_settings import is_schedule, parse_schedule
from rotator.engine.context import Context
from rotator.engine.customers.registry import CustomerValidationError
from rotator.engine.customers.store import deferred_stops_warning
from rotator.services.connection import Caller, open_runtime
from rotator.services.csv_import.ids import resolve_ids
from rotator.services.csv_import.preview import ImportPreview, preview_import
from rotator.services.csv_import.reader import CustomerFile
from rotator.services.csv_import.records import CsvProblem, InvalidCsvError
from rotator.services.customers.changes import (
    SettingsByCustomer,
    find_case_conflicts,
    save_settings,
)
from rotator.services.errors import CancelledError
from rotator.wiring import Runtime
from rotator.wiring.mode import Mode


@dataclass(frozen=True, slots=True)
class ImportRequest:
    """A request to add and change the customers in a file.

    Attributes:
        groups: the groups that share the customer list, the primary group first.
        customer_file: the parsed file.
        dry_run: whether to stop after the preview.
        match_ids: whether an id matches an existing customer regardless of case and leading zeros.
        confirmed_new_ids: ids to add even if they look like a sum row or an existing customer.
    """

    groups: tuple[Group, ...]
    customer_file: CustomerFile
    dry_run: bool = False
    match_ids: bool = False
    confirmed_new_ids: Collection[str] = ()


@dataclass(frozen=True, slots=True)
class ImportResult:
    """The result of an import. After a dry run, every field has its default.

    Attributes:
        added_count: the number of new customers.
        written_count: the number of customers, new or not, whose entry was written.
        deferred_stops_warning: a message if stops are deferred because of ``max_ended``.
    """

    added_count: int = 0
    written_count: int = 0
    deferred_stops_warning: str | None = None


def import_customers(
    config: Config,
    request: ImportRequest,
    caller: Caller,
    *,
    on_preview: Callable[[ImportPreview], None],
    confirm_typos: Callable[[Mapping[str, str]], bool],
) -> ImportResult:
    """Add and change the customers in a file. If any row is invalid, change none of them.

    Only the customer list is written, and no key is changed. A dry run ends after `on_preview`, and
    returns an empty result. Stops beyond ``max_ended`` are deferred. If a write fails, other
    customers may already be saved.

    Args:
        on_preview: receives the changes before they are written.
        confirm_typos: receives `ImportPreview.possible_typos` if there are any, and returns whether
            to add these customers anyway.

    Raises:
        InvalidCsvError: the file has validation errors.
        CancelledError: the operator declined.
        ServiceError, AuditUnavailableError: the customer list could not be read or written.
    """
    group = request.groups[0]
    mode = Mode.READ_STORE if request.dry_run else Mode.CUSTOMER
    with open_runtime(config, mode, caller) as runtime:
        context = runtime.context()
        runtime.customers.sync(context)
        roster = runtime.customers.roster(group)
        new_ids = request.confirmed_new_ids
        customer_file = resolve_ids(
            request.customer_file,
            roster.customers,
            match_ids=request.match_ids,
            confirmed_new_ids=new_ids,
        )
        predicted = _validate_rows(runtime, context, group, roster, customer_file)
        preview = preview_import(context, group, customer_file, roster, predicted, new_ids, caller)
        on_preview(preview)
        if request.dry_run:
            return ImportResult()
        if preview.possible_typos and not confirm_typos(preview.possible_typos):
            raise CancelledError

        runtime.audit_start(context)
        changed = runtime.customers.filter_changed_settings(
            context, group, _settings_by_customer(customer_file)
        )
        if changed and (errors := save_settings(runtime, context, request.groups, changed, caller)):
            raise next(iter(errors.values()))
        # Sync again, to update the roster and to learn which stops `max_ended` has deferred.
        runtime.customers.sync(context)
        deferred = tuple(
            customer
            for customer_list in runtime.customers.customer_lists()
            if customer_list.group == group
            for customer in customer_list.sync_result.deferred_stops
        )
    return ImportResult(
        added_count=len(customer_file.rows.keys() - roster.customers.keys()),
        written_count=len(changed),
        deferred_stops_warning=str(deferred_stops_warning(group, deferred)) if deferred else None,
    )


def _settings_by_customer(customer_file: CustomerFile) -> SettingsByCustomer:
    return {customer: row.settings for customer, row in customer_file.rows.items()}


def _validate_rows(
    runtime: Runtime, context: Context, group: Group, roster: Roster, customer_file: CustomerFile
) -> SyncResult:
    """Check the rows against the group's rules, and return the roster that they would produce.

    Raises:
        InvalidCsvError: a row is invalid. The parser's errors are included, so that the operator
            can fix all errors in one pass.
    """
    errors = [
        *customer_file.problems,
        *_find_past_dates(customer_file, roster, context.clock.now()),
    ]
    for customer, error in find_case_conflicts(runtime, group, customer_file.rows).items():
        errors.append(CsvProblem(customer_file.rows[customer].line, error))
    try:
        predicted = runtime.customers.preview_changes(
            context, group, _settings_by_customer(customer_file)
        )
    except CustomerValidationError as error:
        raise InvalidCsvError([*errors, *_locate_errors(customer_file, error.errors)]) from None
    if errors:
        raise InvalidCsvError(errors)
    return predicted


def _find_past_dates(
    customer_file: CustomerFile, roster: Roster, now: datetime
) -> Iterator[CsvProblem]:
    """Yield an error for each new schedule whose first date has passed.

    For example, a trial whose end date has last year's number would end immediately.
    """
    for customer, row in customer_file.rows.items():
        schedules = roster.customers[customer].schedules if customer in roster.customers else {}
        for name, value in row.settings.items():
            if is_schedule(name, value) and value != schedules.get(name):
                _, (first_date, _), *_ = parse_schedule(name, str(value))
                if first_date <= now:
                    message = f"{first_date:%Y-%m-%d} is in the past: use a future date, or write the value that applies now"
                    yield CsvProblem(row.line, message)


def _locate_errors(customer_file: CustomerFile, errors: Mapping[str, str]) -> Iterator[CsvProblem]:
    """Yield each customer's validation error with its line number and the affected cells."""
    for customer, message in errors.items():
        row = customer_file.rows.get(customer)
        line, settings = (row.line, row.settings) if row is not None else (0, {})
        concerned = {name: value for name, value in settings.items() if name in message} or settings
        cells = ", ".join(f"{name} {value}" for name, value in concerned.items())
        yield CsvProblem(line, f"{cells or customer}: {message}")
