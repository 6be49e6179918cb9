"""The figures in docs/limits.md are those of the code."""

from __future__ import annotations

import re
from itertools import count
from pathlib import Path
from pkgutil import resolve_name

PAGE = Path(__file__).parents[2] / "docs" / "limits.md"
UNITS = {"KiB": 1024, "MiB": 1024 * 1024}

CONSTANTS = {
    "configuration file": "config.load:LONGEST",
    "file with one secret, such as a token": "config.files:SECRET",
    "name of an instance, target, policy or group": "config.text:_NAME.pattern",
    "cron expression": "config.schema:_LONGEST_CRON",
    "windows, or blackouts, of one policy": "config.targets:MOST_SPANS",
    "duration": "core.times.durations:LONGEST.days",
    "text of `--why`": "cli.base.options:_LONGEST_WHY",
    "input of `leaked`": "cli.act.leak_input:MAX_BYTES",
    "different keys in that input": "cli.act.found_key:MAX_KEYS",
    "nested base64 in that input": "cli.act.leak_decoding:MAX_LAYERS",
    "wait until a disable has propagated": "cli.act.leak_propagation:MAX_WAIT",
    "input of `member import`": "cli.customers.list_input:MAX_BYTES",
    "non-empty lines of an import": "cli.customers.list_input:MAX_LINES",
    "line of an import": "cli.customers.list_input:MAX_LINE_LENGTH",
    "cells of an import": "cli.customers.list_input:MAX_CELLS",
    "customers in one `members` secret": "core.memory.sizes:MOST_ENTRIES",
    "size of one `members` secret": "core.memory.sizes:LARGEST",
    "customer id": "core.account.marker:MEMBER_ID",
    "a customer's spending limit": "core.account.keys:HIGHEST_LIMIT",
    "customers whose spending `member list` looks up": "cli.base.groups:FEW_CUSTOMERS",
    "response from Vault, such as a secret version or a ledger": "adapters.vault.connection:LONGEST_ANSWER",
    "secret versions that `rollback` searches": "core.life.rollback:OLDEST",
    "deleted keys that a ledger remembers": "core.memory.ledger:DELETED_KEPT",
    "other fields with the same key that a ledger remembers": "core.memory.ledger:ELSEWHERE_KEPT",
    "response from OpenRouter": "adapters.openrouter.client:LONGEST_ANSWER",
    "pages in the key listing of one workspace": "adapters.openrouter.listing:MOST_PAGES",
    "keys in a BYOK or logging allowlist": "core.account.attachments:MOST",
    "targets whose guardrail policies `plan` and `check` look up": "cli.show.overview:MOST_POLICY_LOOKUPS",
    "replaced keys whose guardrail policies one resync compares": "engine.observing.attached:MOST_COMPARED",
    "audit line that rotator writes": "adapters.audit.line:LONGEST",
    "line that `audit verify` reads": "adapters.audit.line:LONGEST_READ",
    "end of the audit file that is searched for interrupted changes": "adapters.audit.trail:_SEARCHED",
    "end of the audit trail that `status NAME` reads": "cli.show.entries:_QUICK",
    "targets whose ledgers `history` reads": "cli.show.history:_MOST_LEDGERS",
    "targets with their own metrics": "web.metrics:MOST_TARGETS",
    "lines of a notification": "daemon.notifications:_MOST_LINES",
    "text in a log field": "adapters.logs.lines:_LONGEST",
    "error message from a service": "network:LONGEST",
    "error output of a hook": "adapters.hooks:_KEPT",
    "connections to the status page and metrics": "web.server:MOST",
}


def limit_in_code(constant: str) -> float:
    """Return a constant's value or, for a pattern, the length of its longest match."""
    value = resolve_name(f"rotator.{constant}")
    if isinstance(value, str):
        return next(length for length in count(1) if not re.fullmatch(value, "a" * (length + 1)))
    return value


def test_every_documented_limit_equals_its_constant() -> None:
    page = PAGE.read_text(encoding="utf-8")
    rows = re.findall(r"^\| (.+?) \| \$?([\d,.]+) ?(\w*) \|", page, re.MULTILINE)
    documented = {
        what: float(number.replace(",", "")) * UNITS.get(unit, 1) for what, number, unit in rows
    }
    assert documented == {what: limit_in_code(constant) for what, constant in CONSTANTS.items()}
