"""``member list``: customers with their settings, and what their keys can still spend."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import replace
from datetime import datetime
from math import inf
from typing import Any

import click

from rotator.cli.app import Session
from rotator.cli.common.options import csv_option, group_option, json_option, over_option
from rotator.cli.common.session import pass_session, services_for
from rotator.cli.output import counted, csv_rows, document, say, table, warn
from rotator.core.customers.group import Group
from rotator.core.customers.scheduled_settings import to_come, what_comes
from rotator.core.customers.settings import AS_GROUP, DEFAULT, OWN, SETTINGS, Member, written
from rotator.core.formatting import few, in_past, limit_of, moment, money, until
from rotator.core.model.snapshot import Snapshot
from rotator.core.spending.limits import plan_limits
from rotator.core.spending.thresholds import Use, use_of
from rotator.core.target import Access, Target
from rotator.engine.context import Context
from rotator.engine.observation.key_watch import look_at
from rotator.errors import ServiceError
from rotator.services.group_summary import FEW_CUSTOMERS
from rotator.services.selection import chosen_group


@click.command("list", short_help="List customers, and what they can still spend.")
@group_option
@over_option
@csv_option
@json_option
@pass_session
def list_(
    session: Session, *, group: str | None, over: int | None, as_csv: bool, as_json: bool
) -> None:
    """List customers with their settings, and what their keys can still spend.

    \b
    Examples:
      rotator member list
      rotator member list --over 80
      rotator member list --csv > customers.csv     their settings, as `member import` takes them
      rotator member list --json | jq '.members[] | select(.state != "active")'
    """
    if as_csv and as_json:
        raise click.UsageError("use --csv or --json, not both")
    config = session.config()
    chosen = chosen_group(config, group)
    with services_for(config, "status") as services:
        context = services.context()
        services.groups.follow(context)
        roster = services.groups.roster(chosen)
        targets = tuple(chosen.targets(roster))
        elsewhere = services.groups.elsewhere()
        served = [each for each in targets if each.name not in elsewhere]
        if over is not None and len(served) > FEW_CUSTOMERS:
            told = f"`rotator spend {chosen.name} --over {over}` shows them"
            raise click.UsageError(f"too many customers to ask what each has spent: {told}")
        lists = [each.followed for each in services.groups.members() if each.group == chosen]
        waiting = {name for each in lists for name in each.waiting}
        wrong = {name for each in lists for name in each.mistakes}
        now = context.clock.now()
        seen = _looked_at(context, served)
    spending = {name: use_of(each) for name, each in seen.items()}
    behind = sorted(name for name, each in seen.items() if plan_limits(each) is not None)
    # They are suspended, though the list may not say so.
    by_hand = {name for name, each in seen.items() if each.ledger.paused and each.ledger.paused.by}
    rows = {
        name: (replace(each, access=Access.SUSPENDED) if name in by_hand else each, target)
        for (name, each), target in zip(roster.members.items(), targets, strict=True)
        if over is None or 100 * _share(spending.get(name)) >= over
    }
    if wrong:
        warn(f"settings with a mistake do not count: {few(sorted(wrong))}. See `rotator status`")
    if as_csv:
        odd = {name for name, (each, _) in rows.items() if not _fits_a_row(chosen, each)}
        odd = rows.keys() & {*odd, *by_hand, *waiting, *wrong}
        cells = {name: _cells(chosen, each) for name, (each, _) in rows.items() if name not in odd}
        csv_rows(("member", "state", *SETTINGS), ([n, *cells.get(n, ())] for n in sorted(rows)))
        if odd:
            warn(f"without settings, because an import would change them: {few(sorted(odd))}")
        return
    if as_json:
        document(
            {
                "members": [
                    _document(chosen, name, *row, spending.get(name), now)
                    for name, row in sorted(rows.items())
                ]
            }
        )
        return
    lines, has_plans = [], any(each.plan for each, _ in rows.values())
    has_days = any(to_come(each.dated, now) for each, _ in rows.values())
    for name, (each, target) in sorted(rows.items()):
        use = spending.get(name)
        since, left = in_past(each.since, now), _left(use, each.access)
        if target.name in elsewhere:
            left = f"see {elsewhere[target.name]}"
        limit, policy = limit_of(target.key), each.policy or "-"
        if (given := chosen.raise_of(each)) is not None:
            limit += f" until {given.until:%Y-%m-%d}"
        own = [each.plan or "-"] if has_plans else []
        later = [what_comes(each.dated, now)] if has_days else []
        share = f"{use.share:.0%}" if use is not None and use.limit else "-"
        lines.append([name, str(each.access), since, *own, limit, share, left, policy, *later])
    plan = ["PLAN"] if has_plans else []
    later = ["NEXT"] if has_days else []
    head = (
        "CUSTOMER",
        "STATE",
        "SINCE",
        *plan,
        "LIMIT",
        "SPENT",
        "CAN STILL SPEND",
        "POLICY",
        *later,
    )
    table(head, lines, flexible=0)
    say()
    say(counted(len(rows), "customer"))
    if behind:
        say(
            f"Not this limit yet: {few(behind)}. `rotator run` sets it within a minute; if you changed "
            "the configuration, reload it first (SIGHUP)"
        )
    if len(rows) > FEW_CUSTOMERS:
        say(f"Too many to ask what each can still spend: see `rotator spend {chosen.name}`")


def _looked_at(context: Context, customers: Collection[Target]) -> dict[str, Snapshot]:
    """Return by customer how it is. Of many it is not asked for: that takes thousands of calls."""
    if len(customers) > FEW_CUSTOMERS:
        return {}
    try:
        return {each.target.name.partition("/")[2]: each for each in look_at(context, customers)}
    except ServiceError as error:
        warn(f"cannot tell what customers can still spend: {error}")
        return {}


def _fits_a_row(group: Group, each: Member) -> bool:
    """Tell whether an import takes what was accepted. Credit for a later plan is only in the list."""
    return not (group.buys(each.dated.get("plan")) or group.is_cut(each) or group.exceeds(each))


def _cells(group: Group, each: Member) -> Iterator[object]:
    """Yield a customer's state and settings with their days. What a plan decides stays empty."""
    plan = group.plans.get(each.plan or "")
    own = ("plan", "limit") if plan and plan.prepaid else ("plan",) if group.plans else OWN
    yield each.dated.get("state", str(each.access))
    for name in SETTINGS:
        value = written(each.limit) if name == "limit" else getattr(each, name)
        if value is None or value == AS_GROUP:
            value = "" if group.plans else DEFAULT
        yield each.dated.get(name, value) if name in own else ""


def _share(use: Use | None) -> float:
    return use.share if use is not None else 0.0


def _left(use: Use | None, access: Access) -> str:
    if use is None:
        return "?"
    if use.left:
        return "no limit" if use.left == inf else money(use.left)
    is_spent = access is Access.ACTIVE and use.share >= 1
    return f"nothing {until(use.until)}" if is_spent else "nothing"


def _document(
    group: Group, name: str, each: Member, target: Target, use: Use | None, now: datetime
) -> dict[str, Any]:
    """Return what ``--json`` has.

    Fields of member list:
        limit, raised_until: what counts now, a number or `"unlimited"`, and until when, if somebody
            raised it for a while
        next: the settings that [change on a day](customers.md#settings-of-a-customer)
        can_spend: what the served key can still spend until its limit resets: 0 if it is off, null
            if there are more than 200 customers
    """
    given = group.raise_of(each)
    return {
        "name": name,
        "state": str(each.access),
        "since": each.since.isoformat(),
        "limit": written(target.key.limit),
        "limit_reset": target.key.reset(None),
        "policy": each.policy,
        "plan": each.plan,
        "raised_until": moment(given.until) if given is not None else None,
        "next": [
            {"setting": what, "value": to, "from": moment(begins)}
            for begins, what, to in to_come(each.dated, now)
        ],
        "secret": str(target.secret),
        "can_spend": None if use is None else written(use.left),
    }
