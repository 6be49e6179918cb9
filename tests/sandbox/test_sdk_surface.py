"""The key endpoints of OpenRouter's installed SDK are those that rotator was checked against."""

import sys
from importlib.metadata import version

import pytest

from tests.sandbox.sdk_surface import EXTRACT, RELATED, differences, installed, recorded

NEXT_STEPS = f"""
If the installed SDK is older than the source named in {EXTRACT.name}, run `make venv`. Otherwise:
1. Read the SDK's description of each change. A new setting of a key, or anything new that is
   attached to a key, must survive a rotation: see rotator/adapters/openrouter/.
2. Make rotator/sandbox/ behave as the SDK describes, and add a contract test.
3. Record the new SDK: {sys.executable} -m tests.sandbox.sdk_surface
4. Lock it: make lock ARGS="--upgrade-package openrouter"
If no endpoint is found at all, the SDK's layout has changed: adapt tests/sandbox/sdk_surface.py."""


def test_the_key_endpoints_and_their_fields_are_unchanged() -> None:
    if changes := differences(recorded(), installed()):
        heading = f"OpenRouter's SDK {version('openrouter')} differs from {EXTRACT.name}:"
        pytest.fail("\n  ".join([heading, *changes]) + NEXT_STEPS, pytrace=False)


def test_the_extract_has_the_request_and_the_response_of_every_endpoint() -> None:
    """An extractor that no longer understands the SDK must not record an empty surface."""
    surface = recorded()
    keys = {"GET /key", "GET /keys", "POST /keys", "PATCH /keys/{hash}", "DELETE /keys/{hash}"}
    assert surface.keys() >= keys | RELATED
    for endpoint, fields in surface.items():
        assert "request" in fields, endpoint
        assert any(name.startswith(("200 ", "201 ")) for name in fields), endpoint


def test_each_kind_of_difference_is_named() -> None:
    old = {"GET /a": {}, "GET /b": {"same": "string", "gone": "string", "limit": "number"}}
    new = {"GET /b": {"same": "string", "limit": "null | number", "tags": "array"}, "GET /c": {}}
    assert differences(old, new) == [
        "GET /a: endpoint removed",
        "GET /b: removed gone (string)",
        "GET /b: changed limit from (number) to (null | number)",
        "GET /b: added tags (array)",
        "GET /c: endpoint added",
    ]
