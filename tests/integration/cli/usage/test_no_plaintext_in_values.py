"""No value's `repr` has a secret, so that no log line, assertion or traceback can print one."""

import re
import sys
import threading
from contextlib import contextmanager
from dataclasses import is_dataclass
from functools import partial

from msgspec import Struct

from rotator.adapters.openrouter.issuer import OpenRouterSettings
from rotator.adapters.vault.connection import VaultSettings
from rotator.secret import API_KEY_PATTERN
from rotator.web.app import WebRequest
from tests.support.stand import QUICK


@contextmanager
def collect_values():
    """Yield a dictionary that receives each of rotator's values that a function takes or returns."""
    values = {}

    def collect(frame, event, result):
        if event == "return" and frame.f_globals.get("__name__", "").startswith("rotator."):
            for value in (result, *frame.f_locals.values()):
                if isinstance(value, Struct) or is_dataclass(type(value)):
                    values[id(value)] = value

    previous = sys.getprofile()
    threading.setprofile_all_threads(collect)
    try:
        yield values
    finally:
        threading.setprofile_all_threads(previous)


def test_no_value_that_a_command_builds_shows_a_secret(stand, instant_sleep):
    stand.write(policy=QUICK)
    with collect_values() as values:
        for command in ("run --once", "rotate billing-api", "check", "selftest --yes"):
            result = stand.call(*command.split())
            assert result.exit_code == 0, result.output
        leaked = stand.value()
        stand.call("leaked", "--yes", stdin=leaked)

    credentials = map(re.escape, (stand.sandbox.management_key, stand.sandbox.vault_token))
    secret = re.compile("|".join((API_KEY_PATTERN.pattern, *credentials)))
    ours = [value for value in values.values() if ".sandbox." not in type(value).__module__]
    kinds = {type(value).__name__ for value in ours}
    assert {"OpenRouterResponse", "VaultResponse", "ProbeResponse", "ThrowawayKey"} <= kinds
    assert not {type(value) for value in ours if secret.search(repr(value))}


def test_a_request_and_the_connection_settings_do_not_show_their_credentials():
    proxy = partial(str, "http://user:CANARY@127.0.0.1")
    values = (
        WebRequest("GET", "/allowances", authorization="Bearer CANARY"),
        OpenRouterSettings(proxy=proxy),
        VaultSettings("http://127.0.0.1", proxy=proxy, headers=partial(dict, token="CANARY")),
    )
    assert "CANARY" not in repr(values)
