"""Consumers in a separate process, so that the work of the chaos harness does not slow them down.

``python -m tests.chaos.consumers`` reads its options from the first line of standard input, prints
a report as a JSON line every second, and exits when standard input is closed.
"""

import json
import subprocess
import sys
import threading
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

from rotator.sandbox.consumers import ConsumerFleet, ConsumerTarget, Report
from tests.chaos.applications import APPLICATION_TARGETS, APPLICATIONS_FOLDER, Application
from tests.chaos.env_files import read_env_file

READ_TIMEOUT = 1.0
"""The timeout for Vault reads. A waiting consumer makes no calls, so its key would look idle."""


@dataclass(frozen=True, slots=True)
class ConsumerOptions:
    """The consumers' options. The fields are the parameters of `ConsumerFleet`.

    If `store` is set, the consumers read the files in that directory instead of Vault.
    """

    targets: tuple[ConsumerTarget, ...]
    openrouter_url: str
    vault_url: str
    vault_token: str
    rate: float
    cache_for: float
    store: str | None = None

    def to_json(self) -> str:
        targets = [
            [target.name, target.mount, target.path, target.field] for target in self.targets
        ]
        fields = (self.openrouter_url, self.vault_url, self.vault_token, self.rate, self.cache_for)
        return json.dumps([targets, *fields, self.store])


class FileConsumerFleet(ConsumerFleet):
    """Consumers that read the embedded store's files.

    A file is replaced atomically and has no outages. So a read that finds no key drops the cached
    key, and fails the next call, as it would for an application that starts at that moment.

    The consumers of `APPLICATION_TARGETS` never read the store. They keep the key from their own
    file until their hook restarts them.

    Attributes:
        loaded: by target, the application's number of restarts and the key that it then loaded.
    """

    store: Path
    loaded: dict[str, tuple[int, str | None]]

    def _load_after_restart(self, name: str) -> str:
        application = Application(self.store.parent / APPLICATIONS_FOLDER, name)
        restarts = application.count_restarts()
        if name not in self.loaded or self.loaded[name][0] != restarts:
            self.loaded[name] = (restarts, application.read_key())
        return self.loaded[name][1] or "the file is damaged"

    def _read(self, vault: object, target: ConsumerTarget) -> str | None:
        if target.name in APPLICATION_TARGETS:
            return self._load_after_restart(target.name)
        try:
            key = read_env_file(self.store, target.mount, target.path).get(target.field)
        except OSError:
            key = None
        with self._lock:
            self._report.reads += 1
            self._report.failed_reads += not key
        return key or "no key in the file"


class Consumers:
    """The consumer process. The properties return the values of its latest report."""

    def __init__(self, options: ConsumerOptions) -> None:
        self._report: dict[str, Any] = {
            "calls": 0,
            "callers": 0,
            "failures": [],
            "reads": 0,
            "failed_reads": 0,
        }
        self._process = subprocess.Popen(
            [sys.executable, "-m", "tests.chaos.consumers"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        assert self._process.stdin is not None
        self._process.stdin.write(options.to_json() + "\n")
        self._process.stdin.flush()
        self._reader = threading.Thread(target=self._read_reports, name="consumers", daemon=True)
        self._reader.start()

    def _read_reports(self) -> None:
        assert self._process.stdout is not None
        for line in self._process.stdout:
            self._report = json.loads(line)

    @property
    def calls(self) -> int:
        count: int = self._report["calls"]
        return count

    @property
    def callers(self) -> int:
        """The number of targets whose consumer has made a successful call."""
        count: int = self._report["callers"]
        return count

    @property
    def reads(self) -> tuple[int, int]:
        """The number of reads of secrets, and how many of them failed."""
        return self._report["reads"], self._report["failed_reads"]

    @property
    def failures(self) -> list[str]:
        """A description of each failed call."""
        return [" ".join(map(str, failure)) for failure in self._report["failures"]]

    def stop(self) -> None:
        """Let the calls in progress finish, and wait for the final report."""
        assert self._process.stdin is not None
        self._process.stdin.close()
        self._process.wait(timeout=60)
        self._reader.join()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._process.poll() is None:
            self.stop()
        assert self._process.stdout is not None
        self._process.stdout.close()


def _print_report(report: Report) -> None:
    failures = [
        [failure.at.isoformat(), failure.target, failure.what, str(failure.key_hash)[:12]]
        for failure in report.failures
    ]
    document = {
        "calls": report.calls,
        "callers": len({target for target, _ in report.calls_by_key}),
        "failures": failures,
        "reads": report.reads,
        "failed_reads": report.failed_reads,
    }
    print(json.dumps(document), flush=True)


def main() -> None:
    """Run the consumers until standard input is closed."""
    targets, openrouter_url, vault_url, vault_token, rate, cache_for, store = json.loads(
        sys.stdin.readline()
    )
    fleet = (ConsumerFleet if store is None else FileConsumerFleet)(
        [ConsumerTarget(*fields) for fields in targets],
        openrouter_url=openrouter_url,
        vault_url=vault_url,
        vault_token=vault_token,
        rate=rate,
        cache_for=cache_for,
        read_timeout=READ_TIMEOUT,
    )
    if store is not None:
        fleet.store = Path(store)
        fleet.loaded = {}
    input_closed = threading.Event()

    def wait_for_end_of_input() -> None:
        sys.stdin.read()
        input_closed.set()

    threading.Thread(target=wait_for_end_of_input, daemon=True).start()
    with fleet:
        while not input_closed.wait(1.0):
            _print_report(fleet.report())
    _print_report(fleet.report())


if __name__ == "__main__":
    main()
