"""The check of the daily records of key ages, which cannot be made afterwards."""

from collections.abc import Callable
from datetime import date, timedelta

from rotator.engine.observation.key_listing import is_hidden
from rotator.engine.storage.key_ages import KEY_AGES_RETENTION, list_months, locate_key_ages
from rotator.errors import ServiceError
from rotator.services.common.account_keys import list_account_keys
from rotator.services.health_check.result import CheckResult, suggest_fix
from rotator.wiring import Runtime

_NAME = "compliance records"


def check_key_ages(runtime: Runtime, warn: Callable[[str], None]) -> CheckResult:
    """Report the day of the latest record, and what prevents the next one.

    The result is never a warning, because rotation is healthy without the records, and `--strict`
    must keep passing.
    """
    try:
        latest = _read_latest_day(runtime, warn)
    except ServiceError as error:
        hint = suggest_fix(error, runtime.config.backend.kind.state_setting)
        return CheckResult(_NAME, True, f"not checked: {error.summary}", hint)
    detail = "none yet" if latest is None else f"the latest is from {latest}"
    if latest is not None and runtime.clock.now().date() - latest <= timedelta(days=1):
        return CheckResult(_NAME, True, detail)
    try:
        # The check of the targets lists the keys of an account's only workspace.
        if len(runtime.issuer.list_workspaces()) > 1:
            list_account_keys(runtime.issuer, lambda _: None, may_skip=False)
    except ServiceError as error:
        detail += f"; key ages cannot be recorded without listing every workspace: {error.summary}"
        hint = "if you need these records, use a management key that may read every workspace"
        if error.status == 404:
            hint = error.advice or hint  # A missing route has advice, unlike a hidden workspace.
        return CheckResult(_NAME, True, detail, hint if is_hidden(error) else suggest_fix(error))
    return CheckResult(
        _NAME, True, f"{detail}; the daemon or a scheduled run stores one each day", note=True
    )


def _read_latest_day(runtime: Runtime, warn: Callable[[str], None]) -> date | None:
    now = runtime.clock.now()
    for month in list_months(now - KEY_AGES_RETENTION, now):
        if records := locate_key_ages(month, warn).read(runtime.ledgers):
            return max(record.at for record in records).date()
    return None
