"""Prints what the rule for unmanaged keys will do, and what it has done."""

from collections.abc import Iterable, Sequence
from typing import Any

from rotator.cli.common.options import format_command
from rotator.cli.output import WARNING_COLOR, echo
from rotator.core.formatting import (
    format_limit,
    format_limit_argument,
    format_money,
    format_names,
    pluralize,
    quote_untrusted,
    short_hash,
)
from rotator.core.keys.marker import parse_marker
from rotator.core.keys.model import IssuedKey, label_key
from rotator.core.spending.cutoff import describe_key_cutoff
from rotator.core.spending.key_rule import KeyRule, RuleStep, is_at_limit
from rotator.services.common.clock import current_time
lazy from rotator.services.account.key_rule import RulePreview

_MAX_KEYS = 10


def print_rule_preview(preview: RulePreview, writes_per_minute: int) -> None:
    rule = preview.rule
    if rule == KeyRule():
        echo("This ends the rule for unmanaged keys, so new keys stay unlimited.")
    if rule.limit is not None:
        echo(
            f"Every unmanaged key without a limit gets {format_limit(rule.limit, rule.reset)}, "
            "including future keys."
        )
    if rule.disables:
        echo(
            "An unmanaged key that reaches its limit is disabled until the limit resets or is "
            "raised. That also stops its BYOK and free requests."
        )
    _print_exceptions(preview)
    echo()
    print_steps(preview.steps, is_done=False, show_all=False)
    changed = {step.key.hash: step.changed_key for step in preview.steps if not step.key.disabled}
    if rejected := [key for key in changed.values() if is_at_limit(key)]:
        echo("These keys have reached the limit, and will be rejected immediately:")
    for key in rejected:
        spent = format_money(key.credits.get_period_amount(key.limit_reset))
        echo(f"  {label_key(key)} has spent {spent}", indent=4)
    _print_cutoffs(preview)
    for reason, keys in preview.skipped.items():
        names = _list_names(keys, 1 if parse_marker(keys[0].name) else len(keys))
        echo(f"Skips {pluralize(len(keys), 'key')} ({reason}): {names}", indent=2)
    if (minutes := len(preview.steps) // writes_per_minute) > 1:
        echo(f"This takes at least {minutes} minutes. If you interrupt it, later runs continue.")
    if rule != KeyRule():
        echo()
        echo(
            "The rule also covers keys that rotator has adopted in another store, and customers' "
            "keys that you have not imported. To leave a key out, add --except NAME."
        )
    echo()


def _print_exceptions(preview: RulePreview) -> None:
    """Explain each new exception. If any is removed, list those that remain."""
    rule = preview.rule
    previous = preview.previous
    for name in sorted(rule.exception_names - previous.exception_names):
        echo(
            f"Every key named {quote_untrusted(name)} is left out, including future keys of that "
            "name. The present keys stay left out if they are renamed."
        )
    named = {key.hash for key in preview.keys.values() if key.name in rule.exception_names}
    for key_hash in sorted(rule.exceptions - previous.exceptions - named):
        echo(f"Only the key {short_hash(key_hash)} is left out, and not a key that replaces it.")
    if previous.exceptions - rule.exceptions or previous.exception_names - rule.exception_names:
        names = [
            f"every key named {quote_untrusted(name)}" for name in sorted(rule.exception_names)
        ]
        keys = [
            label_key(preview.keys[key_hash]) if key_hash in preview.keys else short_hash(key_hash)
            for key_hash in sorted(rule.exceptions - named)
        ]
        echo(f"Remaining exceptions: {', '.join(names + keys) or 'none'}.")


def _print_cutoffs(preview: RulePreview) -> None:
    """Name each key whose usual spending will reach its new limit."""
    cutoffs = [
        f"{label_key(step.key)} {cutoff}"
        for step in preview.steps
        if step.limit is not None
        if (cutoff := describe_key_cutoff(step.key, step.limit, current_time()))
    ]
    if cutoffs:
        echo("These keys will soon be rejected:", color=WARNING_COLOR)
        for cutoff in cutoffs:
            echo(f"  {cutoff}", indent=4)
        amount = format_limit_argument("AMOUNT", preview.rule.reset)
        command = format_command("keys", "limit", "HASH", amount)
        echo(f"To give such a key a higher limit, run `{command}`.")


def print_steps(steps: Iterable[RuleStep], *, is_done: bool, show_all: bool = False) -> None:
    """Print a sentence for each kind of change, with the keys' names."""
    keys_by_change: dict[str, list[IssuedKey]] = {}
    for step in steps:
        if step.limit is None:
            planned, done = ("disable", "Disabled") if step.disabled else ("enable", "Enabled")
        elif step.limit.amount is None:
            planned, done = "remove the limit of", "Removed the limit of"
        else:
            limit = format_limit(step.limit.amount, step.limit.reset)
            planned, done = f"set a limit of {limit} on", f"Set a limit of {limit} on"
        keys_by_change.setdefault(done if is_done else f"Will {planned}", []).append(step.key)
    for change, keys in keys_by_change.items():
        names = _list_names(keys, len(keys) if show_all else 3 if is_done else _MAX_KEYS)
        echo(f"{change} {pluralize(len(keys), 'unmanaged key')}: {names}", indent=2)


def print_key_problems(sentences: Sequence[str], *, show_all: bool) -> None:
    shown = sentences if show_all else sentences[:_MAX_KEYS]
    for sentence in shown:
        echo(f"{sentence}.", indent=2)
    if len(shown) < len(sentences):
        echo(f"... and {len(sentences) - len(shown)} more, see --all")


def step_to_json(step: RuleStep) -> dict[str, Any]:
    key = step.changed_key
    return {
        "hash": key.hash,
        "name": key.name,
        "change": "limit" if step.limit else "disable" if step.disabled else "enable",
        "limit": key.limit,
        "limit_reset": key.limit_reset,
    }


def _list_names(keys: Sequence[IssuedKey], maximum: int = _MAX_KEYS) -> str:
    return format_names([quote_untrusted(key.name) for key in keys], maximum)
