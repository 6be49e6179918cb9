"""Tables of test cases whose rows are named by a sentence."""

import pytest


def cases(names, table):
    """Parametrize a test with a mapping from each case's name to its arguments."""
    return pytest.mark.parametrize(names, list(table.values()), ids=list(table))
