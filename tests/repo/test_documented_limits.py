"""The figures in docs/limits.md, and the internal bounds, are those of the code."""

import re
from itertools import count
from pathlib import Path
from pkgutil import resolve_name

from tests.support.docs.markdown import part

PAGE = Path(__file__).parents[2] / "docs" / "limits.md"
UNITS = {"KiB": 1024, "MiB": 1024 * 1024}

CONSTANTS = {
    "configuration file": "rotator.config.load.MAX_CONFIG_BYTES",
    "file with one secret, such as a token": "rotator.config.secrets.MAX_SECRET_BYTES",
    "name of an instance, target, policy or group": "rotator.config.parsers._NAME_PATTERN.pattern",
    "cron expression": "rotator.config.schema._MAX_CRON_CHARS",
    "windows, or blackouts, of one policy": "rotator.config.targets.MAX_WINDOWS_OR_BLACKOUTS",
    "duration": "rotator.core.scheduling.durations.MAX_DURATION.days",
    "period of `keys --since`": "rotator.services.account.compliance.MAX_PERIOD.days",
    "`.env` file that `init` reads": "rotator.wiring.source_files._MAX_FILE_BYTES",
    "text of `--why`": "rotator.cli.common.options._MAX_REASON_CHARS",
    "input of `leaked`": "rotator.cli.commands.leaked.input_reader.MAX_INPUT_BYTES",
    "different keys in that input": "rotator.services.leak_response.candidates.MAX_KEYS",
    "nested base64 in that input": "rotator.services.leak_response.decoding.MAX_LAYERS",
    "time that `leaked` waits for OpenRouter to reject a disabled key": "rotator.services.leak_response.propagation.MAX_WAIT_SECONDS",
    "input of `customer import`": "rotator.services.csv_import.records.MAX_BYTES",
    "non-empty lines of an import": "rotator.services.csv_import.records.MAX_LINES",
    "line of an import": "rotator.services.csv_import.records.MAX_LINE_LENGTH",
    "cells of an import": "rotator.services.csv_import.records.MAX_CELLS",
    "customers in one customer list": "rotator.core.secret_size.MAX_SECRET_ENTRIES",
    "size of one customer list": "rotator.core.secret_size.MAX_SECRET_BYTES",
    "customer id": "rotator.core.keys.marker.CUSTOMER_ID_PATTERN",
    "a customer's spending limit": "rotator.core.keys.model.MAX_LIMIT_USD",
    "customers whose spending `customer list` looks up": "rotator.services.customers.group_summary.MAX_CUSTOMER_LOOKUPS",
    "customers whom `status`, `plan` and `check` look at individually": "rotator.services.customers.group_summary.MAX_CUSTOMER_LOOKUPS",
    "response from Vault, such as a secret version or a ledger": "rotator.adapters.vault.connection.MAX_RESPONSE_BYTES",
    "a secret's file in the embedded store, with all its variables": "rotator.core.secret_size.MAX_SECRET_BYTES",
    "variables in that file": "rotator.core.secret_size.MAX_SECRET_ENTRIES",
    "versions of a secret or ledger that the store keeps": "rotator.adapters.embedded.versions.KEPT_VERSIONS",
    "a file in `files` or `imported_from`": "rotator.adapters.application_files.MAX_FILE_BYTES",
    "secret versions that `rollback` searches": "rotator.core.planner.rollback.MAX_ROLLBACK_VERSIONS",
    "deleted keys that a ledger remembers": "rotator.core.ledger.model.MAX_DELETED_KEYS",
    "other fields that a ledger records as containing the same key": "rotator.core.ledger.model.MAX_OTHER_REFS",
    "spending by day and model from OpenRouter": "rotator.adapters.openrouter.activity.MAX_ACTIVITY_BYTES",
    "response from OpenRouter": "rotator.adapters.openrouter.client.MAX_RESPONSE_BYTES",
    "pages in the key listing of one workspace": "rotator.adapters.openrouter.listing.MAX_PAGES",
    "keys in a BYOK or logging allowlist": "rotator.core.keys.attachments.MAX_ALLOWLIST_KEYS",
    "targets whose guardrail policies `plan` and `check` look up": "rotator.services.status.observation.MAX_POLICY_LOOKUPS",
    "replaced keys whose guardrail policies one resync compares": "rotator.engine.observation.attachments.MAX_POLICY_COMPARISONS",
    "audit line that rotator writes": "rotator.adapters.audit.format.MAX_LINE_BYTES",
    "line that `audit verify` reads": "rotator.adapters.audit.format.MAX_READ_LINE_BYTES",
    "end of the audit file that is searched for interrupted changes": "rotator.adapters.audit.writer._MAX_INTENT_SCAN_BYTES",
    "end of the audit trail that `status NAME` reads": "rotator.services.audit.history._MAX_RECENT_BYTES",
    "targets whose ledgers `history` reads": "rotator.services.audit.history._MAX_LEDGERS",
    "targets whose other fields plain `status` searches": "rotator.services.status.query._MAX_SEARCHED_SECRETS",
    "targets with their own metrics": "rotator.web.metrics.MAX_TARGETS_WITH_SERIES",
    "lines of a notification": "rotator.daemon.alert_dispatcher._MAX_MESSAGE_LINES",
    "text in a log field": "rotator.adapters.logs.format._MAX_VALUE_CHARS",
    "error message from a service": "rotator.network.sanitize.MAX_MESSAGE_CHARS",
    "output of a hook": "rotator.adapters.hooks.command._MAX_OUTPUT_BYTES",
    "keys in a file that `add` reads": "rotator.services.add.key_files._MAX_KEYS_IN_FILE",
    "`--push` or `--restart` command of `add`": "rotator.services.hook_analysis.command_limits._MAX_CHARS",
    "nested command substitutions in a `--push` or `--restart` command": "rotator.services.hook_analysis.command_limits._MAX_NESTING",
    "connections to the daemon's HTTP server": "rotator.web.server.MAX_CONNECTIONS",
    "duration of such a connection": "rotator.web.server.MAX_CONNECTION_SECONDS",
    "URL and headers of an HTTP request": "h11._connection.DEFAULT_MAX_INCOMPLETE_EVENT_SIZE",
    "body of a request to the customer API": "rotator.web.api.routes.MAX_BODY_BYTES",
    "requests to the customer API in progress": "rotator.web.api.app.MAX_REQUESTS",
}


def limit_in_code(constant: str) -> float:
    """Return a constant's value or, for a pattern, the length of its longest match."""
    value = resolve_name(constant)
    if isinstance(value, str):
        return next(length for length in count(1) if not re.fullmatch(value, "a" * (length + 1)))
    return value


def test_every_documented_limit_equals_its_constant() -> None:
    page = PAGE.read_text(encoding="utf-8")
    page += part("contributing/performance.md", "## Internal bounds\n", "\n## ")
    page += part("contributing/design-decisions.md", "## Bounds that ordinary use ", "\n## ")
    rows = re.findall(r"^\| (.+?) \| \$?([\d,.]+) ?(\w*) \|", page, re.MULTILINE)
    documented = {
        description: float(number.replace(",", "")) * UNITS.get(unit, 1)
        for description, number, unit in rows
    }
    assert documented == {
        description: limit_in_code(constant) for description, constant in CONSTANTS.items()
    }
