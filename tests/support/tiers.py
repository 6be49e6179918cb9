"""How much of the exhaustive suites a run covers. tests/README.md describes the tiers."""

import os
import zlib
from collections.abc import Callable, Iterable

FULL = os.environ.get("ROTATOR_TEST_FULL") == "1"
"""Whether to run whole tables and full-length simulations. The long make targets set it."""


def sample[T](
    cases: Iterable[T], *, one_in: int, seed: str, always: Callable[[T], bool] = lambda _: False
) -> list[T]:
    """Return every `one_in`-th case, and at least one; in a full run, all cases.

    The seed chooses the first case. If each row of a table passes its own name, the rows cover
    different columns, and every run still tests the same cells.

    Args:
        always: selects cases that are too important to be left to the sample.
    """
    cases = list(cases)
    assert cases, "there is nothing to sample"
    if FULL:
        return cases
    first = zlib.crc32(seed.encode()) % min(one_in, len(cases))
    return [case for index, case in enumerate(cases) if index % one_in == first or always(case)]
