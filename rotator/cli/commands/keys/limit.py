"""``rotator keys limit``: change one unmanaged key's limit, or the rule for all of them."""

import os
from collections.abc import Iterator
from math import inf
from typing import Literal

import click

from rotator.cli.app import CliSession
from rotator.cli.commands.keys.listing import format_key
from rotator.cli.common.amounts import (
    Amount,
    Period,
    format_amount,
    parse_new_limit,
    print_undo,
    reset_option,
)
from rotator.cli.common.key_rule_output import print_rule_preview, print_steps
from rotator.cli.common.options import format_command
from rotator.cli.common.preview import require_confirmation
from rotator.cli.common.session import InterruptFlag, is_confirmed, pass_session, terminal_caller
from rotator.cli.output import echo, warn
from rotator.config import Config
from rotator.core.formatting import (
    format_exact_money,
    format_money,
    format_optional_limit,
    format_until_reset,
    pluralize,
    short_hash,
)
from rotator.core.keys.model import MAX_LIMIT_USD, IssuedKey, KeyLimit, get_limit_period_end
from rotator.core.spending.budget import count_against_limit
from rotator.core.spending.cutoff import describe_key_cutoff
from rotator.core.spending.key_rule import KeyRule
from rotator.errors import RotatorError
from rotator.services.account.key_rule import RulePreview, RuleRequest, change_rule
from rotator.services.account.keys import KeyLimitRequest, KeyListEntry, change_key_limit
from rotator.services.common.clock import current_time
from rotator.services.common.config_file import ManualEdit


def _parse_key_limit(value: str) -> Amount:
    if value.startswith("--"):
        raise click.UsageError(
            "the amount follows the key, as in `rotator keys limit KEY 50/month`"
        )
    amount = parse_new_limit(value)
    if MAX_LIMIT_USD < amount.dollars < inf:
        raise click.BadParameter(f"must be at most {MAX_LIMIT_USD} US dollars, or none")
    return amount


def _parse_limit_or_default(value: str) -> Amount | Literal["default"]:
    return "default" if value.strip().lower() == "default" else _parse_key_limit(value)


# Without `ignore_unknown_options`, click would call a negative amount an unknown option.
@click.command(
    "limit",
    short_help="Cap the spending of keys that no target uses.",
    context_settings={"ignore_unknown_options": True},
)
@click.argument("key", metavar="[NAME|HASH]", required=False)
@click.argument("amount", type=_parse_limit_or_default, required=False)
@click.option(
    "--default",
    type=_parse_key_limit,
    metavar="AMOUNT",
    help="Give this limit to every such key that has none, including future keys. `none` ends the rule, and removes its limits.",
)
@click.option(
    "--over-limit",
    type=click.Choice(["refuse", "disable"]),
    help="With `disable`, any such key that reaches its limit is disabled until the reset.",
)
@click.option(
    "--except",
    "exceptions",
    multiple=True,
    metavar="NAME|HASH",
    help="Leave keys out of the rule, and remove their default limit. A name covers its present keys, even after a rename, and future keys of that name. A hash covers one key. Can be repeated.",
)
@click.option(
    "--remove-exception",
    "removed_exceptions",
    multiple=True,
    metavar="NAME|HASH",
    help="Take back an --except, so that the rule covers those keys again. Can be repeated.",
)
@reset_option("the period of the current limit. A first limit needs a period")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@pass_session
def set_limit(
    session: CliSession,
    *,
    key: str | None,
    amount: Amount | Literal["default"] | None,
    default: Amount | None,
    over_limit: str | None,
    exceptions: tuple[str, ...],
    removed_exceptions: tuple[str, ...],
    reset: Period | None,
    yes: bool,
) -> None:
    """Set the spending limit of a key that no target uses. OpenRouter enforces the limit.

    Pass a unique name or the start of a hash from `rotator keys`. If a value such as `db` is both,
    the hash takes precedence. AMOUNT is in US dollars, such as 50/month. `none` removes the
    limit, and `default` makes the key follow the default limit. What the key has already spent in
    the period counts. The command needs a configuration, because it records the change in the audit
    trail.

    Without a key, the options change the rule for all unmanaged keys. The command previews the
    rule, writes it into the configuration and applies it, as every later run does.

    It does not accept a target's keys. For those, use `rotator add --name NAME --limit AMOUNT`.

    \b
    Examples:
      rotator keys limit 3f9a21c07b44 50/month
      rotator keys limit 3f9a21c07b44 none
      rotator keys limit --default 50/month --over-limit disable
    """
    if isinstance(given := default or amount, Amount) and given.doubt:
        warn(given.doubt)
    if default is not None or over_limit is not None or exceptions or removed_exceptions:
        if key is not None:
            raise click.UsageError(
                f"unexpected {key!r}: --default, --over-limit and --except apply to all unmanaged keys"
            )
        if default is None and reset is not None:
            raise click.UsageError("--reset needs an amount, as in --default 50/month")
        default = default and default.with_reset(reset)
        dollars, reset = (default.dollars, default.reset) if default is not None else (None, None)
        rule_request = RuleRequest(dollars, reset, over_limit, exceptions, removed_exceptions)
        _change_rule(session, rule_request, is_in_doubt=bool(default and default.doubt), yes=yes)
        return
    if key is None or amount is None:
        raise click.UsageError(
            "pass a key and an amount, as in `rotator keys limit NAME 50/month`, or --default AMOUNT"
        )
    if isinstance(amount, Amount):
        amount = amount.with_reset(reset)
        request = KeyLimitRequest(
            key, None if amount.dollars == inf else amount.dollars, amount.reset
        )
        _change_limit(session.load_config(), request, is_in_doubt=bool(amount.doubt), yes=yes)
    elif reset is not None:
        raise click.UsageError("--reset needs an amount, but `default` has the rule's period")
    else:
        config = session.load_config()
        request = KeyLimitRequest.for_default(key, config.key_rule)
        _change_limit(config, request, is_in_doubt=False, yes=yes)


def _change_limit(
    config: Config, request: KeyLimitRequest, *, is_in_doubt: bool, yes: bool
) -> None:
    """Change one key's limit, and print the result. On a terminal, ask first."""

    def confirm(entry: KeyListEntry) -> bool:
        limit = request.resolve_limit(entry.key)
        sentences = (
            f"{format_key(entry.key)} has spent {format_money(entry.key.credits.monthly)} this month.",
            *_describe_limit_effects(entry.key, limit),
            f"Change its limit {_format_limit_change(entry.key, limit)}?",
        )
        # A script has no terminal, and needs no --yes: the output names the previous limit.
        return not os.isatty(0) or is_confirmed(" ".join(sentences), yes=yes)

    before, record = change_key_limit(config, request, terminal_caller(), confirm, format_command)
    limit = request.resolve_limit(before)
    if (limit.amount, limit.reset) == (before.limit, before.limit_reset):
        current = format_optional_limit(limit.amount, limit.reset)
        echo(f"{format_key(before)}: the limit is already {current}")
    else:
        echo(f"{format_key(before)}: changed the limit {_format_limit_change(before, limit)}")
    if request.is_default:
        echo("The key now follows the default limit.")
    for effect in _describe_limit_effects(before, limit):
        warn(effect)
    has_room = limit.amount is None or (count_against_limit(limit, before) or 0.0) < limit.amount
    may_be_enabled = config.key_rule is not None and not record.is_disabled_again
    if before.disabled and has_room and may_be_enabled:
        # `keys enable` would be unsafe advice, because it also enables a key that was revoked.
        echo(
            "The key is still disabled. If its limit was the only reason, the next run enables it. "
            f"To do that now, run `{format_command('run', '--once')}`."
        )
    if is_in_doubt or (_may_allow_more(before, limit) and not request.is_default):
        _print_way_back(config, before)


def _may_allow_more(key: IssuedKey, limit: KeyLimit) -> bool:
    """Return whether a new limit is higher than the key's, or has another period."""
    if key.limit is None:
        return False
    return limit.amount is None or limit.amount > key.limit or limit.reset != key.limit_reset


def _print_way_back(config: Config, before: IssuedKey) -> None:
    """Print the command that restores a key's limit. An amount would not follow the default."""
    previous = format_amount(before.limit, before.limit_reset)
    if before.limit is not None and config.key_rule and config.key_rule.has_capped(before):
        previous = "default"
    echo("The change has no end date.")
    print_undo(format_command("keys", "limit", short_hash(before.hash), previous))


def _change_rule(
    session: CliSession, request: RuleRequest, *, is_in_doubt: bool, yes: bool
) -> None:
    """Preview, write and apply the rule for unmanaged keys, and print the result."""
    config = session.load_config()
    interrupt = InterruptFlag()

    def confirm(preview: RulePreview, manual_edit: ManualEdit | None) -> None:
        print_rule_preview(preview, config.openrouter.writes_per_minute)
        require_confirmation(interrupt, yes=yes, manual_edit=manual_edit)

    result = change_rule(config, request, terminal_caller(interrupt), confirm)
    print_steps(result.steps, is_done=True)
    if result.pending or result.error:
        cause = result.error or f"{pluralize(result.pending, 'key')} could not be changed yet"
        raise RotatorError(
            f"the rule is saved in {config.source}, but not fully applied: {cause}. "
            "Later runs continue, or you can run this command again"
        )
    has_ended = result.rule == KeyRule()
    if result.is_writable:
        echo(f"{'Removed the rule from' if has_ended else 'Saved the rule in'} {config.source}.")
    else:
        echo(f"The keys now match {config.source}, which is unchanged.")
    if not result.has_run and not has_ended:
        command = format_command("service", "install")
        echo(f"New keys are covered only while rotator runs. Run `{command}`.")
    elif result.has_run and result.is_writable and config.vault is not None:
        echo("If rotator also runs with a copy of that file, update the copy.")
    if is_in_doubt:
        print_undo(format_command("keys", "limit", *_list_rule_options(result.previous)))


def _list_rule_options(rule: KeyRule) -> list[str]:
    """Return the options that restore a rule. `--default none` also drops its other settings."""
    options = ["--default", format_amount(rule.limit, rule.reset)]
    if rule.limit is not None or rule.disables:
        options += ["--over-limit", "disable" if rule.disables else "refuse"]
    if rule.limit is None and rule.disables:
        options += (f"--except={name}" for name in sorted(rule.exceptions | rule.exception_names))
    return options


def _format_limit_change(key: IssuedKey, limit: KeyLimit) -> str:
    """Return text such as ``from none to $50/month``."""
    old = format_optional_limit(key.limit, key.limit_reset)
    new = format_optional_limit(limit.amount, limit.reset)
    return f"from {old} to {new}"


def _describe_limit_effects(key: IssuedKey, limit: KeyLimit) -> Iterator[str]:
    """Yield a sentence if a limit stops the key now or soon, or misses some of its spending."""
    if limit.amount is None:
        return
    spent = count_against_limit(limit, key) or 0.0
    if spent >= limit.amount:
        resets_at = get_limit_period_end(limit.reset, current_time()) if limit.amount else None
        yield (
            f"The key has already spent {format_money(spent)} of {format_exact_money(limit.amount)}, "
            f"so this limit rejects its requests {format_until_reset(resets_at)}."
        )
    if cutoff := describe_key_cutoff(key, limit, current_time()):
        yield f"The key {cutoff}, after which its requests are rejected."
    if key.byok.monthly and not limit.include_byok:
        yield "The limit does not count the key's BYOK spending; OpenRouter's console can change that."
