"""How much of the exhaustive suites a run covers. tests/README.md describes the tiers."""

from __future__ import annotations

import os
import zlib
from collections.abc import Iterable
from typing import TypeVar

T = TypeVar("T")

FULL = os.environ.get("ROTATOR_TEST_FULL") == "1"
"""Whether to run whole tables and full-length simulations. `make test-full` sets it."""


def sample(cases: Iterable[T], *, one_in: int, seed: str) -> list[T]:
    """Return every `one_in`-th case, and at least one; in a full run, all cases.

    The seed chooses the first case. If each row of a table passes its own name, the rows cover
    different columns, and every run still tests the same cells.
    """
    cases = list(cases)
    assert cases, "there is nothing to sample"
    if FULL:
        return cases
    return cases[zlib.crc32(seed.encode()) % min(one_in, len(cases)) :: one_in]
