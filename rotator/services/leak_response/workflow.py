"""The leak response for a whole input. A failure for one candidate does not hide the others."""

from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from copy import replace
from itertools import compress

from rotator.config import Config
from rotator.core.keys.leak_response import (
    CONSOLE_KEYS_URL,
    MANUAL_DELETE_ADVICE,
    REVOKE_MISSING_ADVICE,
    NoActionStrategy,
    ReplaceStrategy,
    choose_stop_strategy,
    format_other_rule_warning,
)
from rotator.core.keys.owner import KeyRole
from rotator.errors import ServiceError, UnauthorizedError
from rotator.services.common.connection import Caller
from rotator.services.common.emergency_deliveries import EmergencyDeliveries
from rotator.services.common.errors import CancelledError
from rotator.services.common.missing_keys import await_rejection
from rotator.services.common.standalone import StandaloneAccess
from rotator.services.common.unaccounted_keys import warn_about_unaccounted_keys
from rotator.services.leak_response.candidates import (
    HexDigits,
    LeakCandidate,
    LeakCandidates,
    ShortId,
)
from rotator.services.leak_response.delivery import deliver_new_keys
from rotator.services.leak_response.files import report_known_files
from rotator.services.leak_response.identify import (
    IdentifiedKey,
    KeyIdentifier,
    UnidentifiedKeyError,
)
from rotator.services.leak_response.interaction import (
    ConfirmHashLeaked,
    ConfirmShortId,
    ConfirmStop,
    LeakCallbacks,
    LeakConfirmation,
)
from rotator.services.leak_response.propagation import await_propagation
from rotator.services.leak_response.results import (
    CandidateResult,
    KeyResult,
    KeyVerdict,
    LeakReport,
    StopResult,
    UnresolvedCandidate,
)
from rotator.services.leak_response.scope import (
    LeakScope,
    open_configured_scope,
    open_standalone_scope,
)
from rotator.services.leak_response.stop import (
    KeyStopper,
    interrupted_result,
    make_permanent,
    may_be_enabled,
)

_INTERRUPTED = UnresolvedCandidate("", KeyVerdict.NOT_CHECKED, "interrupted")

_MAX_CONSECUTIVE_FAILURES = 3
"""After this many failed lookups, the remaining candidates are skipped to avoid more timeouts."""

_NO_MATCH_DETAIL = "64 hex digits that match no key that your management key can see"

_HASH_ONLY_DETAIL = (
    "Nothing was changed, because the input has only this key's hash, as logs do for healthy keys. "
    "If the key has leaked too, run the command again with --include-hashes."
)


def respond_to_leak(
    access: Config | StandaloneAccess,
    candidates: LeakCandidates,
    caller: Caller,
    confirm: Callable[[LeakConfirmation], bool],
    callbacks: LeakCallbacks | None = None,
) -> LeakReport:
    """Stop each leaked key, deliver the new keys, and wait until OpenRouter rejects the old ones.

    A key that cannot be identified or stopped is a result in the report, not an exception. The wait
    is limited, so a key may be reported as still propagating.

    Args:
        candidates: the request, as `find_candidates` returns it.
        confirm: returns False to leave the current key unchanged. If it raises `CancelledError`,
            the current key is reported as interrupted, and all later candidates as not checked.

    Raises:
        ConfigurationError, ServiceError: the connection could not be set up.
        AuditUnavailableError: neither the audit trail nor its fallback could be written.
    """
    callbacks = callbacks or LeakCallbacks()
    with (
        open_configured_scope(access, caller)
        if isinstance(access, Config)
        else open_standalone_scope(access, caller)
    ) as scope:
        if isinstance(access, Config):
            callbacks.on_connected(access)
        workflow = _LeakWorkflow(scope, candidates, confirm, callbacks)
        # Before any wait, because the applications are failing.
        results = _stop_and_deliver(scope, workflow.run(), callbacks)
        if workflow.missing_keys:
            retried = _stop_and_deliver(scope, workflow.retry_missing_keys(), callbacks)
            for position, result in zip(workflow.missing_keys, retried, strict=True):
                results.insert(position, result)
        with callbacks.defer_interrupts():
            results, notes = report_known_files(scope, results)
        callbacks.on_files_searched(notes)
        report = await_propagation(scope, results, callbacks)
        stops = [result.stop for result in results if isinstance(result, KeyResult)]
        if isinstance(access, Config) and any(not stop.interrupted for stop in stops):
            with suppress(KeyboardInterrupt):  # the report matters more than this search
                warn_about_unaccounted_keys(scope.runtime, scope.context, caller)
        return report


def _stop_and_deliver(
    scope: LeakScope, stops: Iterator[CandidateResult], callbacks: LeakCallbacks
) -> list[CandidateResult]:
    """Stop each key by iterating, and deliver its replacements while the next keys are stopped."""
    results = []
    with closing(EmergencyDeliveries(scope.context, scope.caller)) as pool:
        for result in stops:
            # A target that keeps its served key comes last, because that key may have leaked too.
            for outcome in result.stop.replaced if isinstance(result, KeyResult) else ():
                pool.start(outcome)
            callbacks.on_result(result)
            results.append(result)
        with callbacks.defer_interrupts():
            results, deliveries = deliver_new_keys(pool, results)
    callbacks.on_delivered(deliveries)
    return results


class _LeakWorkflow:
    """Identifies and stops the candidates of one input, one after another.

    Attributes:
        missing_keys: by the position of their results, the served keys that may just have been
            deleted. The operator has confirmed their replacement.
    """

    def __init__(
        self,
        scope: LeakScope,
        candidates: LeakCandidates,
        confirm: Callable[[LeakConfirmation], bool],
        callbacks: LeakCallbacks,
    ) -> None:
        self.missing_keys: dict[int, IdentifiedKey] = {}
        self._result_count = 0
        self._has_waited = False
        self._scope = scope
        self._candidates = candidates
        self._ask = confirm
        self._callbacks = callbacks
        self._identifier = KeyIdentifier(scope, candidates)
        self._handled_hashes: set[str] = set()
        self._consecutive_failures = 0
        self._abort_cause: UnresolvedCandidate | None = None

    def run(self) -> Iterator[CandidateResult]:
        """Yield one result for each key or other candidate, starting with the reported keys.

        Each key is stopped as the iteration reaches it. A key that appears twice gets one result.
        """
        try:
            candidates = self._promote_prefixless_keys()
        except KeyboardInterrupt:
            candidates, self._abort_cause = self._candidates, _INTERRUPTED
        for group, incidental in ((candidates.reported, False), (candidates.incidental, True)):
            for candidate in group:
                if (result := self._try_handle(candidate, incidental=incidental)) is not None:
                    self._result_count += 1
                    yield result

    def retry_missing_keys(self) -> Iterator[CandidateResult]:
        """Wait until the keys that `run` has postponed are rejected, and yield their results."""
        keys = self.missing_keys.values()
        hashes = {key.leak.owner.target or "": key.candidate.hash for key in keys}
        if self._abort_cause is None:
            with self._callbacks.defer_interrupts():
                await_rejection(self._scope.context, self._scope.caller, hashes)
        self._has_waited = True
        for key in keys:
            self._handled_hashes.remove(key.candidate.hash)
            if (result := self._try_handle(key.candidate, incidental=False)) is not None:
                yield result

    def _confirm(self, confirmation: LeakConfirmation) -> bool:
        """Ask the operator, except about a replacement that was confirmed before the wait."""
        is_confirmed = self._has_waited and isinstance(confirmation, ConfirmStop)
        return is_confirmed or self._ask(confirmation)

    def _should_wait_for(self, key: IdentifiedKey) -> bool:
        """Return whether a key is served but missing, and the operator wants it replaced."""
        owner = key.leak.owner
        if self._has_waited or not key.leak.is_missing or owner.role is not KeyRole.SERVED:
            return False
        return self._confirm(ConfirmStop(ReplaceStrategy(owner.target or "")))

    def _promote_prefixless_keys(self) -> LeakCandidates:
        """Separate keys from hashes in an input that consists only of hex strings.

        If some strings are keys without their prefix, only those remain reported. The others become
        incidental, like any hash that appears next to a key. The candidates are returned unchanged
        if there is only one string, if none is a key, or if the account's keys cannot be listed.
        """
        reported = self._candidates.reported
        digits = [candidate for candidate in reported if isinstance(candidate, HexDigits)]
        is_key = [False] * len(digits)
        if len(digits) > 1:
            with suppress(ServiceError):  # the lookup of each candidate reports the failure
                matches = [self._identifier.match_digits(text) for text in digits]
                is_key = [match is not None and match.secret is not None for match in matches]
        if not any(is_key):
            return self._candidates
        others = (text for text, key in zip(digits, is_key, strict=True) if not key)
        return LeakCandidates(tuple(compress(digits, is_key)), tuple(others))

    def _try_handle(self, candidate: LeakCandidate, *, incidental: bool) -> CandidateResult | None:
        """Call `_handle`, and turn its errors into results.

        After an interrupt, a rejected management key or repeated failures, report this candidate
        and all later ones as not checked. Returns None if the candidate's key has already been
        handled.
        """
        label = candidate.label
        if self._abort_cause is not None or self._scope.caller.should_stop():
            return replace(self._abort_cause or _INTERRUPTED, label=label)
        try:
            result = self._handle(candidate, incidental=incidental)
        except UnidentifiedKeyError as error:
            return UnresolvedCandidate(label, KeyVerdict.UNIDENTIFIED, str(error))
        except KeyboardInterrupt:
            # Interrupts are deferred while a key is stopped, so this candidate is unchanged. The
            # results of the earlier candidates must still be reported.
            self._abort_cause = _INTERRUPTED
            return replace(_INTERRUPTED, label=label)
        except ServiceError as error:
            failure = _describe_failed_lookup(label, error)
            self._consecutive_failures += 1
            if self._consecutive_failures >= _MAX_CONSECUTIVE_FAILURES or failure.unauthorized:
                self._abort_cause = failure
            return failure
        self._consecutive_failures = 0
        return result

    def _handle(self, candidate: LeakCandidate, *, incidental: bool) -> CandidateResult | None:
        """Identify and stop one candidate. Return None if its key was handled or is postponed.

        `incidental` marks a hash that appears next to other keys. If it matches no key, the result
        is `NO_MATCH`. Its key is stopped only if it still works and the operator confirms that it
        has leaked. Digits that are a key without its prefix are treated like any whole key.
        """
        label = candidate.label
        if incidental and isinstance(candidate, HexDigits):
            match = self._identifier.match_digits(candidate)
            if match is None:
                return UnresolvedCandidate(label, KeyVerdict.NO_MATCH, _NO_MATCH_DETAIL)
            if match.hash in self._handled_hashes:
                return None  # no lookup, because the key may have been deleted by now
            # Digits that are a key without its prefix have leaked like any whole key.
            candidate, incidental = match, match.secret is None
        key = self._identifier.identify(candidate)
        if key.candidate.hash in self._handled_hashes:
            return None  # for example, a masked key and its hash
        if key.candidate.secret is not None:
            label = key.candidate.label
        self._callbacks.on_identified(label, key.candidate.hash, key.leak)
        try:
            if isinstance(candidate, ShortId) and not self._confirm_short_id(key):
                stop = _describe_unconfirmed_short_id(key)
            elif self._should_wait_for(key):
                self._scope.caller.warn(f"if nobody has deleted {label}, {REVOKE_MISSING_ADVICE}")
                self.missing_keys[self._result_count + len(self.missing_keys)] = key
                self._handled_hashes.add(key.candidate.hash)
                return None
            else:
                stop = self._confirm_and_stop(key, incidental=incidental)
        except CancelledError:
            # This key has been checked, so its result must say whether it still works.
            self._abort_cause = _INTERRUPTED
            stop = interrupted_result(key.leak)
        self._handled_hashes.add(key.candidate.hash)
        if stop.replaced:  # Vault has responded, so the next key may wait for it again
            self._scope.context.wait_budget.refill()
        return KeyResult(label, key.candidate, key.leak, stop, incidental)

    def _confirm_short_id(self, key: IdentifiedKey) -> bool:
        """Return whether the operator confirms the key, or there is nothing to change."""
        is_harmless = isinstance(choose_stop_strategy(key.leak), NoActionStrategy)
        return (is_harmless and not may_be_enabled(self._scope, key)) or self._confirm(
            ConfirmShortId()
        )

    def _confirm_and_stop(self, key: IdentifiedKey, *, incidental: bool) -> StopResult:
        """Stop an identified key if the operator confirms. `incidental` is as for `_handle`."""
        warning = key.warning
        is_mere_mention = incidental or (self._candidates.is_log and key.candidate.secret is None)
        if is_mere_mention and key.leak.may_be_enabled_elsewhere:
            # Logs have the hashes and labels of healthy keys, and a deletion cannot be undone.
            key = replace(key, leak=replace(key.leak, may_be_enabled_elsewhere=False))
            warning = format_other_rule_warning(key.issued.hash)
        if incidental and not key.leak.works and not may_be_enabled(self._scope, key):
            return StopResult(stopped=True, detail=warning)
        if incidental and not self._confirm(ConfirmHashLeaked()):
            return StopResult(stopped=False, detail=_HASH_ONLY_DETAIL, needs_attention=True)
        result = KeyStopper(self._scope, key, self._confirm, self._callbacks).stop()
        with self._callbacks.defer_interrupts():
            return make_permanent(
                self._scope, key, replace(result, detail=result.detail or warning)
            )


def _describe_unconfirmed_short_id(key: IdentifiedKey) -> StopResult:
    """Return the result for a short id that nobody confirmed, with a command that needs no one."""
    target = key.leak.owner.target
    subject = f"this key of {target}" if target else "this key"
    detail = (
        "Nothing was changed, because the 12-digit id was not confirmed on a terminal. If "
        f"{subject} has leaked, run `echo {key.candidate.hash} | rotator leaked --yes` with the same options."
    )
    return StopResult(stopped=not key.leak.works, detail=detail, needs_attention=True)


def _describe_failed_lookup(label: str, error: ServiceError) -> UnresolvedCandidate:
    """Return the "not checked" result for a candidate whose lookup failed, with the next step."""
    if isinstance(error, UnauthorizedError):
        next_step = f"Pass a working management key with `--key-file FILE`, or delete the key at {CONSOLE_KEYS_URL}."
        detail = f"{error.summary.rstrip('.')}. {next_step}"
        return UnresolvedCandidate(label, KeyVerdict.NOT_CHECKED, detail, unauthorized=True)
    detail = f"{str(error).rstrip('.')}. {MANUAL_DELETE_ADVICE}"
    return UnresolvedCandidate(label, KeyVerdict.NOT_CHECKED, detail)
