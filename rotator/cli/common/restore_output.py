"""The output of ``rotator store restore``."""

from collections.abc import Collection, Iterator

from rotator.cli import exit_codes
from rotator.cli.output import echo, print_failure, warn
from rotator.config import Config
from rotator.core.formatting import format_names, format_utc_day, pluralize
from rotator.core.reasons import ATTENTION_STATES, FAILURE_STATES
from rotator.core.target import parse_customer_ref
from rotator.services.run.once import SingleRunResult
from rotator.services.store_backup.restore import RestorePlan, RestoreResult

_MAX_NAMES = 10
"""For lists that only inform. A list that needs a decision names every target."""


def print_restore_plan(config: Config, plan: RestorePlan) -> None:
    """Print what a restore does, before it asks for confirmation."""
    echo(f"This restores the store in {plan.store}:")
    lines = (
        (
            f"The backup is intact. It has {pluralize(plan.secrets, 'secret')}, and its last change "
            f"is from {format_utc_day(plan.changed_at)}."
        ),
        "Applications keep their working keys, and get a new key if theirs is lost.",
        (
            "This store takes over all keys of the instance. If the original is still in use, for "
            "example on another machine, each would disable the keys of the other."
        ),
    )
    for line in lines:
        echo(f"- {line}")
    if config.groups:
        echo(
            "- Customer lists return to the time of the backup, so a customer who was resumed "
            "since then is stopped again."
        )


def print_restore_result(config: Config, result: RestoreResult) -> int:
    """Print what a restore did and what is left to do, and return the exit code."""
    echo("Restored the store:")
    for line in _describe_changes(config, result):
        echo(f"- {line}")
    decisions = list(_describe_decisions(config, result))
    for line in decisions:
        echo(line, indent=0)
    if result.run is None:
        print_failure(f"the store is restored, but its keys are not up to date yet: {result.error}")
        warn("the next run finishes the restore: run `rotator run --once`")
        return exit_codes.FAILURE
    code = _print_problems(result, result.run)
    if code == exit_codes.DONE:
        echo(
            "Rotation continues with the next scheduled run. If this machine has no schedule, run "
            "`rotator service install`, or start the daemon."
        )
    return exit_codes.most_severe(code, exit_codes.ATTENTION if decisions else exit_codes.DONE)


def _describe_changes(config: Config, result: RestoreResult) -> Iterator[str]:
    """Yield a sentence for each kind of change."""
    report = result.report
    reverted = "Holds and spending reports"
    if config.groups:
        reverted = f"Customer lists with their plans and limits, {reverted.lower()}"
    yield (
        f"{reverted} are back at {format_utc_day(result.plan.changed_at)}. Repeat later changes."
    )
    if report.kept:
        yield f"Kept a working key that is newer than the backup: {_shorten(report.kept)}."
    if rotated := result.list_rotated():
        yield (
            f"Issued a new key, because the current key was lost or invalid: {_shorten(rotated)}. "
            "Restart applications that no hook restarts."
        )
    if report.forgotten:
        yield (
            f"Added after the backup: {_shorten(report.forgotten)}. rotator no longer knows which "
            "key such a target had at first, and will not disable that key. Look for it with "
            "`rotator keys`, and run `rotator keys disable HASH` once it is unused."
        )
    if report.disabled_keys:
        yield (
            f"Marked {pluralize(report.disabled_keys, 'disabled key')} as possibly leaked, so "
            "that rotator does not enable such a key again."
        )
    if config.key_rule is not None and config.key_rule.disables:
        yield (
            "Unmanaged keys that were disabled at their limits now stay disabled. Look for them "
            "with `rotator keys --all`, and run `rotator keys enable HASH` unless a key was revoked."
        )
    if report.stopped:
        yield f"Still suspended or ended, without a working key: {', '.join(report.stopped)}."
    if report.lost_files:
        yield (
            f"Recreated from the backup: {_format_files(config, report.lost_files)}. If "
            "applications of other users read these files, grant them access again."
        )
    if report.omitted_files:
        yield (
            f"Not recreated, because no target uses them: {_format_files(config, report.omitted_files)}. "
            "If an application reads such a file, add its [[target]] to the configuration again."
        )
    if result.replaced is not None:
        yield (
            f"What was replaced is in {result.replaced}. It may contain keys: delete it when you no "
            "longer need it."
        )


def _describe_decisions(config: Config, result: RestoreResult) -> Iterator[str]:
    """Yield a paragraph for each kind of difference that needs the operator."""
    report = result.report
    waiting_customers, waiting_targets = _split_customers(report.waiting)
    unlisted_customers, unlisted_targets = _split_customers(report.unlisted)
    paragraphs = (
        (
            waiting_customers,
            (
                "These customers have no working key, so they may have been suspended or ended after "
                "the backup. They stay suspended until you run `rotator customer resume NAME` or "
                "`rotator customer end NAME`"
            ),
        ),
        (
            report.waiting_unlisted,
            (
                "These customers were added after the backup, and have no working key. They get none "
                "until you run `rotator customer add NAME` and `rotator customer resume NAME`"
            ),
        ),
        (
            waiting_targets,
            (
                "These targets are on hold, because their key was disabled outside rotator. For a new "
                "key, run `rotator release NAME`"
            ),
        ),
        (
            report.stopped_again,
            (
                "These customers are suspended or ended in the backup, so their keys are disabled "
                "again. If they had been resumed, run `rotator customer resume NAME`"
            ),
        ),
        (
            unlisted_customers,
            (
                "These customers were added after the backup. Their keys keep working, but are not "
                "rotated until you add them again with `rotator customer add` or "
                "`rotator customer import`"
            ),
        ),
        (
            unlisted_targets,
            (
                f"These targets have working keys, which are not rotated until you add the targets to "
                f"{config.source}"
            ),
        ),
    )
    for names, text in paragraphs:
        if names:
            yield f"{text}: {', '.join(names)}"
    if report.damaged_files:
        yield (
            "These files were damaged, and were replaced. Check their other variables: "
            + _format_files(config, report.damaged_files)
        )


def _print_problems(result: RestoreResult, run: SingleRunResult) -> int:
    """Print what the run after a restore could not finish, and return the exit code for that."""
    unrotated = result.report.replaced.keys() - set(result.list_rotated())
    details = {outcome.name: outcome.detail for outcome in result.rotations}
    has_failed = run.interrupted or run.listing_error is not None or bool(unrotated)
    for target in run.targets:
        status = target.status
        findings = (finding.sentence for finding in status.findings if finding.attention)
        detail = target.failure_message or " ".join(findings) or details.get(target.name)
        has_failed = has_failed or target.failure is not None
        if target.name in unrotated:
            print_failure(f"{target.name} has no new key yet: {detail or status.state}")
        elif target.failure is not None or status.state in ATTENTION_STATES | FAILURE_STATES:
            print_failure(f"{target.name}: {detail or status.state}")
    for warning in (*run.warnings, *filter(None, [run.listing_error])):
        warn(warning)
    if has_failed:
        warn("the restore is not finished. The next run tries again: run `rotator run --once`")
    states = (target.status.state for target in run.targets)
    code = exit_codes.from_states(states, failed=has_failed)
    return exit_codes.most_severe(code, exit_codes.ATTENTION if run.warnings else exit_codes.DONE)


def _split_customers(names: Collection[str]) -> tuple[list[str], list[str]]:
    """Return the names of customers' targets, and those of other targets."""
    return (
        [name for name in names if parse_customer_ref(name) is not None],
        [name for name in names if parse_customer_ref(name) is None],
    )


def _format_files(config: Config, paths: Collection[str]) -> str:
    return format_names([str(config.locate_file(path)) for path in sorted(paths)])


def _shorten(names: Collection[str]) -> str:
    return format_names(names, _MAX_NAMES)
