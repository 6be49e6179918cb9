"""Inputs that scripts passed to release 4 still give the same exit code and result."""

from __future__ import annotations

import json

from tests.support.embedded import EmbeddedStand


def test_leaked_ignores_a_masked_placeholder_beside_a_key(embedded: EmbeddedStand) -> None:
    assert embedded.call("run", "--once").exit_code == 0
    key = embedded.value()
    log = f"INFO loaded api_key=sk-or-v1-********\nDEBUG Authorization: Bearer {key}\n"
    result = embedded.run("leaked", "--yes", "--json", given=log)
    assert result.returncode == 0, result.stderr
    assert json.loads(result.stdout)["refused"] is True
    assert not embedded.works(key)
