"""A business moves in with its customers' keys, beside a daemon, while the keys are in use."""

import signal
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from itertools import cycle

import httpx
import pytest

from tests.support.scenarios.customers import GROUP, PLANS, key_of
from tests.support.scenarios.existing_keys import IMPORT, hash_of, make_key, run
from tests.support.stand import eventually
from tests.support.tiers import FULL

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("fixed_date")]

CUSTOMERS = 500 if FULL else 12

KILL_BEFORE_CALL = """
import itertools, os, signal
import {module} as module
original, calls = module.{function}, itertools.count(1)
def kill_or_call(*arguments, **options):
    if next(calls) == {call}:
        os.kill(os.getpid(), signal.SIGKILL)
    return original(*arguments, **options)
module.{function} = kill_or_call
"""

KILL_POINTS = (
    ("rotator.engine.operations.import_key", "_write_key", CUSTOMERS // 3),
    ("rotator.engine.operations.import_key", "build_import_ledger", CUSTOMERS // 3),
    ("rotator.services.csv_import.workflow", "save_settings", 1),
    ("rotator.services.customers.changes", "audit_customer_change", 1),
)
"""Before a secret, between a secret and its ledger, before the customer list, and after it."""


def send_requests(url, keys, stop) -> Counter:
    """Use the keys in turn until `stop` is set, then each once more. Count the HTTP statuses."""
    body = {"model": "sandbox/echo", "messages": [{"role": "user", "content": "ping"}]}
    statuses = Counter()
    with httpx.Client(base_url=url, timeout=60, trust_env=False) as client:

        def send(key):
            headers = {"Authorization": f"Bearer {key}"}
            statuses[client.post("chat/completions", json=body, headers=headers).status_code] += 1

        turns = cycle(keys)
        while not stop.wait(0.01):
            send(next(turns))
        for key in keys:
            send(key)
    return statuses


@pytest.mark.timeout(900)
def test_no_request_fails_and_no_key_is_created_although_the_import_is_killed(stand):
    stand.write([], daemon='watch = "1s"', more=GROUP + PLANS)
    stand.path.write_text(stand.path.read_text().replace('min_age = "10ms"', ""))  # the default
    stand.times.shift = timedelta(days=-400)  # Every key is overdue.
    keys = {f"c{number}": make_key(stand) for number in range(CUSTOMERS)}
    stand.times.shift = timedelta()
    expected_limits = {}
    for number, key in enumerate(keys.values()):
        is_over_limit = number % 10 == 0
        stand.sandbox.account.spend(hash_of(key), 60 if is_over_limit else number % 30)
        expected_limits[hash_of(key)] = 500 if is_over_limit else 50
    file = stand.folder / "customers.csv"
    file.write_text(
        "member,plan,api_key\n" + "".join(f"{name},pro,{keys[name]}\n" for name in keys)
    )

    def get_limits():
        return {key_hash: key["limit"] for key_hash, key in stand.issued().items()}

    stop = threading.Event()
    daemon = stand.start("run")
    with ThreadPoolExecutor() as pool:
        pool.submit(daemon.communicate)  # A full pipe would block the daemon.
        traffic = pool.submit(send_requests, stand.sandbox.openrouter_url, keys.values(), stop)
        try:
            eventually(lambda: "customers" in stand.sandbox.vault.secrets, "the daemon's start")
            for module, function, call in KILL_POINTS:
                prelude = KILL_BEFORE_CALL.format(module=module, function=function, call=call)
                killed = stand.run(*IMPORT, str(file), prelude=prelude)
                assert killed.returncode == -signal.SIGKILL, killed.stderr
            assert f"{CUSTOMERS} already managed" in run(stand, *IMPORT, str(file))
            eventually(lambda: get_limits() == expected_limits, "the plan's limits")
        finally:
            stop.set()
            daemon.terminate()
    print(f"{CUSTOMERS} customers, responses by status: {dict(traffic.result())}")
    assert traffic.result().keys() == {200}
    run(stand, "run", "--once")
    assert get_limits() == expected_limits
    assert all(key_of(stand, name)["hash"] == hash_of(key) for name, key in keys.items())
    run(stand, "status")
    assert "customers/c0" in run(stand, "check")
