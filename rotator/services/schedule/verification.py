"""Interprets what `rotator check --json` printed in a scheduler's environment."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from rotator.network.sanitize import sanitize_message

_PREREQUISITES = re.compile(
    r"audit trail|clocks|management key|store|Vault|Vault token|(openrouter|vault)\..+"
)
"""Matches the names of the checks without which no run can work.

Other failures concern one target or one notification. They must not keep the remaining keys from
being rotated, and a run may even be what fixes them.
"""

_MAX_QUOTED_LINES = 3


@dataclass(frozen=True, slots=True)
class Verification:
    """The result of a verification.

    Attributes:
        failures: why the scheduled command cannot work.
        warnings: the problems that do not stop the command.
    """

    failures: tuple[str, ...]
    warnings: tuple[str, ...] = ()


def evaluate_verification(output: str) -> Verification:
    """Return the problems in both streams of the command. Output without a result is a failure."""
    lines = output.strip().splitlines()
    checks = next(_parse_checks(lines), None)
    if not checks:
        quoted = (line.removeprefix("rotator: ") for line in lines[-_MAX_QUOTED_LINES:])
        return Verification(
            tuple(map(sanitize_message, quoted)) or ("the command printed nothing",)
        )
    failures, warnings = [], []
    for check in checks:
        message = f"{check['name']}: {check['detail']}"
        message += f"; {check['hint']}" if check["hint"] else ""
        if not check["ok"] and _PREREQUISITES.fullmatch(check["name"]):
            failures.append(message)
        # `check` only warns about a hook's missing program, because a daemon has another PATH.
        elif not check["ok"] or (check["name"] == "hook" and check["warning"]):
            warnings.append(message)
    return Verification(tuple(failures), tuple(warnings))


def _parse_checks(lines: list[str]) -> Iterator[list[dict[str, Any]]]:
    """Yield the checks of each line that is the command's JSON document, and not a log line."""
    for line in lines:
        with suppress(ValueError, LookupError, TypeError):
            yield json.loads(line)["checks"]
