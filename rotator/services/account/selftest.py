"""Tests rotator's assumptions about OpenRouter in the operator's account, with throwaway keys."""

from collections.abc import Callable
from contextlib import AbstractContextManager, closing
from copy import replace

from rotator.adapters.clock import SystemClock
from rotator.adapters.openrouter.keys import is_key_hash
from rotator.adapters.openrouter.probe import OpenRouterProbe
from rotator.config import Config
from rotator.core.selftest import SelftestOptions, SelftestReport
from rotator.core.target import KeySettings, KeyTag
from rotator.engine.selftest.calls import MAX_WRITES, MAX_WRITES_PER_MINUTE, ProbeCallRunner
from rotator.engine.selftest.run import SelftestObserver, run_selftest
from rotator.engine.selftest.throwaway import MAX_LIMIT_DOLLARS, name_prefix
from rotator.services.common.errors import CancelledError
from rotator.services.common.standalone import StandaloneAccess
from rotator.structs import Frozen
from rotator.wiring import new_id
from rotator.wiring.standalone import load_openrouter_access


class SelftestRequest(Frozen):
    """The scope of a self-test.

    Attributes:
        workspace_id: where to create the test keys, or None for the default workspace.
        options: enables the optional checks.
    """

    workspace_id: str | None
    options: SelftestOptions


class SelftestPreview(Frozen):
    """The changes that the self-test will make in the account, for the operator to confirm.

    Attributes:
        key_name_prefix: the prefix of each test key's name.
        max_key_limit: the highest spending limit of a test key, in US dollars.
        max_writes: the most requests that create, change or delete a key.
    """

    base_url: str
    key_name_prefix: str
    max_key_limit: float
    max_writes: int


class SelftestResult(Frozen):
    """The report of a self-test, and the address of the API that it tested."""

    report: SelftestReport
    base_url: str


def parse_key_hash(text: str) -> str | None:
    """Return a key's hash in lower case, or None if the text is not a hash."""
    return text.lower() if is_key_hash(text.lower()) else None


def _select_tags(keys: list[KeySettings], workspace: str | None) -> tuple[KeyTag, ...]:
    """Return the first `key.tags`, preferably of this workspace, which may require its own tags."""
    keys = sorted(keys, key=lambda key: key.workspace_id != workspace)
    return next((key.tags for key in keys if key.tags), ())


def run_account_selftest(
    account: Config | StandaloneAccess,
    request: SelftestRequest,
    *,
    confirm: Callable[[SelftestPreview], bool],
    observer: SelftestObserver,
    catch_interrupts: Callable[[], AbstractContextManager[Callable[[], bool]]],
) -> SelftestResult:
    """Run the checks once the operator has confirmed, and delete the test keys afterwards.

    Args:
        catch_interrupts: opens a block that catches interrupts, and yields a function that returns
            whether one arrived. The block opens after `confirm`, so that Ctrl-C at the prompt ends
            the command.

    Raises:
        CancelledError: the operator declined, and nothing was sent to OpenRouter.
        ConfigurationError, ServiceError: the management key cannot be read or cannot list keys.
    """
    options = request.options
    if isinstance(account, Config):
        keys = [target.key for target in account.targets] + [group.key for group in account.groups]
        options = replace(
            options,
            tags=_select_tags(keys, request.workspace_id),
            has_creator_opt_out=not all(key.inherit_creator for key in keys),
        )
        settings, management_key = load_openrouter_access(account)
        writes_per_minute = account.openrouter.writes_per_minute
    else:
        settings, management_key = account.settings, account.management_key
        writes_per_minute = MAX_WRITES_PER_MINUTE
    clock, run_id = SystemClock(), new_id()
    with closing(OpenRouterProbe(settings, management_key, request.workspace_id, clock)) as probe:
        if not confirm(
            SelftestPreview(settings.base_url, name_prefix(run_id), MAX_LIMIT_DOLLARS, MAX_WRITES)
        ):
            raise CancelledError
        with catch_interrupts() as should_stop:
            calls = ProbeCallRunner(clock, should_stop, writes_per_minute)
            report = run_selftest(probe, calls, run_id, options, observer)
    return SelftestResult(report, settings.base_url)
