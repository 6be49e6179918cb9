"""Checks for what a rotation does not carry over to the new key."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator

from rotator.core.formatting import few
from rotator.core.keys.attachments import Attachable
from rotator.core.keys.model import lost_settings
from rotator.core.keys.policies import describe_opt_outs
from rotator.core.ledger.model import KnownKey, Ledger
from rotator.engine.fleet import Fleet
from rotator.services.health_check.result import Result
from rotator.services.status_query import MOST_POLICY_LOOKUPS, Overview, Row
from rotator.wiring import Services


def inheritance_checks(
    services: Services, seen: Overview, named: Collection[Row]
) -> Iterator[Result]:
    """Warn about opt-outs, unknown settings, and log destinations that depend on key names."""
    rows = (*seen.rows, *named)
    ledgers = {row.target.name: row.seen.ledger for row in rows if row.seen.ledger is not None}
    yield from _opt_outs(services.fleet, ledgers)
    yield from _lost_settings(seen, ledgers)
    if destinations := services.issuer.destinations_using_key_names():
        detail = f"log destinations use the key's name, which changes with every rotation: {few(destinations)}"
        hint = (
            "at OpenRouter, select keys with the destination's key list instead of an "
            "`api_key_name` filter, and remove `{apiKeyName}` from S3 paths"
        )
        yield Result("logs", True, detail, hint, warning=True)


def _opt_outs(fleet: Fleet, ledgers: dict[str, Ledger]) -> Iterator[Result]:
    def opted_out(key: KnownKey | None) -> frozenset[Attachable]:
        lookup = fleet.policies.get_lookup(key.hash) if key is not None else None
        return lookup.opted_out if lookup is not None else frozenset()

    will_lose, has_lost = defaultdict(list), defaultdict(list)
    for name, ledger in ledgers.items():
        served = opted_out(ledger.served)
        if served:
            will_lose[served].append(name)
        if lost := opted_out(ledger.last_retired()) - served:
            has_lost[lost].append(name)
    hint = (
        "OpenRouter has no API for opt-outs: repeat them in its console after each rotation, or "
        "assign the key a policy of its own, which new keys inherit"
    )
    for kinds, names in will_lose.items():
        detail = f"{few(names)}: the key is opted out of {describe_opt_outs(kinds)}, but the next key will not be"
        yield Result("policies", True, detail, hint, warning=True)
    for kinds, names in has_lost.items():
        detail = f"{few(names)}: the old key was opted out of {describe_opt_outs(kinds)}, but the served key is not"
        yield Result("policies", True, detail, hint, warning=True)
    in_use = fleet.policies.has_policies_in_use()
    if in_use and len(ledgers) > MOST_POLICY_LOOKUPS:
        detail = f"with more than {MOST_POLICY_LOOKUPS} targets, only the policies of named targets are checked"
        yield Result("policies", True, f"{detail}: run `rotator check NAME`")


def _lost_settings(seen: Overview, ledgers: dict[str, Ledger]) -> Iterator[Result]:
    keys = seen.account.keys if seen.account is not None else {}
    lost: dict[str, frozenset[str]] = {}
    for name, ledger in ledgers.items():
        served, retired = ledger.served, ledger.last_retired()
        if served is None or retired is None or served.claimed_at is None:
            continue
        old, new = keys.get(retired.hash), keys.get(served.hash)
        if old is not None and new is not None and (settings := lost_settings(old, new)):
            lost[name] = settings
    if lost:
        names = few(sorted(frozenset[str]().union(*lost.values())), 10)
        detail = f"{few(lost)}: the served key lacks settings of the old key that rotator did not copy: {names}"
        hint = "set them on the served key at OpenRouter, and check for a newer rotator"
        yield Result("key settings", True, detail, hint, warning=True)
