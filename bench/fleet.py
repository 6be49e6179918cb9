"""An installation on the embedded store with thousands of customers, built in seconds.

rotator creates only the first customer. The others get a copy of that customer's ledger versions,
secret and file, each with its own key in the simulated account.
"""

import compileall
import sqlite3
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import rotator
from bench.rotate import children_cpu_seconds
from bench.servers import FIELD, Servers
from rotator.adapters.clock import SystemClock
from rotator.adapters.embedded.database import DATABASE_NAME, Database
from rotator.adapters.embedded.secret_store import EmbeddedSecretStore
from rotator.env_file import parse_env_file
from rotator.sandbox.openrouter.records import key_hash
from rotator.sandbox.server import Sandbox
from rotator.secret import SecretFields

LISTS = ("secret/customers", "secret/more-customers")
GROUP = f"""
[[group]]
name = "customers"
members = ["{LISTS[0]}", "{LISTS[1]}"]
secret = "secret/customer-keys/{{member}}"
policy = "standard"
[group.plan.standard]
limit = 20.0
limit_reset = "monthly"
"""


def customer_id(number: int) -> str:
    """Return the id of a fleet's customer. No hash or key contains it, so it can be replaced."""
    return f"cus_{number:05}"


@dataclass(frozen=True)
class Fleet:
    """A running simulated account, and an installation that uses it.

    Attributes:
        command: the command line that runs rotator with the installation's configuration.
    """

    sandbox: Sandbox
    services: Servers
    command: list[str]

    def run(
        self, *arguments: str, stdin: str = "", source: Path | None = None
    ) -> tuple[float, str]:
        """Run a command that must succeed, and return its CPU time in seconds and its output.

        The simulated account runs in this process, so its time is not included. `source` is the
        directory of the version to run.
        """
        before = children_cpu_seconds()
        result = subprocess.run(
            [*self.command, *arguments],
            env=self.services.environment,
            cwd=source,
            input=stdin,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )
        if result.returncode != 0:
            raise SystemExit(
                f"`rotator {' '.join(arguments)}` exited with {result.returncode}:\n{result.stdout}"
            )
        return children_cpu_seconds() - before, result.stdout

    def locate_file(self, customer: str) -> Path:
        """Return the file that serves a customer's key."""
        return self.services.store / "secret" / "customer-keys" / f"{customer}.env"

    def read_key(self, customer: str) -> str:
        """Return a customer's served key."""
        return parse_env_file(self.locate_file(customer).read_text())[FIELD]

    def accepts(self, key: str) -> bool:
        """Return whether the simulated account accepts a key."""
        return self.sandbox.account.works(key_hash(key))


@contextmanager
def start_fleet(size: int, *, rotations: int = 0) -> Iterator[Fleet]:
    """Yield an installation with `size` customers on one plan, half in each of two lists.

    Args:
        rotations: how many keys each customer has had before the served key.
    """
    compileall.compile_dir(Path(rotator.__file__).parent, quiet=1)  # Like `pip install`.
    with Sandbox(with_vault=False) as sandbox, tempfile.TemporaryDirectory() as folder:
        services = Servers(Path(folder), sandbox.openrouter_url, sandbox.management_key, "", "")
        fleet = Fleet(sandbox, services, services.configure((), embedded=True))
        config = Path(fleet.command[-1])
        config.write_text(config.read_text() + GROUP)
        # The first customer is the model. The last is added by rotator too, which makes it write
        # the rosters, so that no measured command has to.
        *customers, last = map(customer_id, range(size))
        fleet.run("customer", "add", customers[0], "--plan", "standard")
        old_keys = _age_customer(fleet, customers[0], rotations)
        _copy_customer(fleet, customers[0], customers[1:], old_keys)
        # The model stays in the second list, where `customer add` has put it.
        _write_lists(services.store, customers[size // 2 :], customers[: size // 2])
        fleet.run("customer", "add", last, "--plan", "standard")
        yield fleet


def _age_customer(fleet: Fleet, customer: str, rotations: int) -> list[str]:
    """Use, replace and delete a customer's key several times, and return the deleted keys' hashes."""
    config = Path(fleet.command[-1])
    original = config.read_text()
    config.write_text(f'{original}[policy.standard]\nquarantine = "10ms"\n')
    old_keys = []
    for _ in range(rotations):
        old_keys.append(key_hash(fleet.read_key(customer)))
        fleet.sandbox.account.spend(old_keys[-1], 1.25)
        fleet.run("rotate", f"customers/{customer}")
        fleet.run("retire", f"customers/{customer}")
        while '"retiring":[]' not in fleet.run("run", "--once", "--json")[1]:
            pass
    config.write_text(original)
    return old_keys


def _write_lists(store: Path, *lists: Sequence[str]) -> None:
    """Replace the content of the customer lists, as a sign-up service would."""
    clock = SystemClock()
    with closing(Database(store, timeout=10)) as database:
        secrets = EmbeddedSecretStore(database, clock.now, clock, lambda _: False)
        for path, customers in zip(LISTS, lists, strict=True):
            entries = {customer: {"state": "active", "plan": "standard"} for customer in customers}
            secrets.write(path, SecretFields(entries), secrets.metadata(path).version)


def _copy_customer(
    fleet: Fleet, model: str, customers: Sequence[str], old_keys: Sequence[str]
) -> None:
    """Give each customer a new key, and a copy of the model's rows and file that refers to it."""
    account = fleet.sandbox.account
    authorization = f"Bearer {fleet.sandbox.management_key}"
    model_key = fleet.read_key(model)
    model_record = account.get_key(authorization, key_hash(model_key))["data"]
    settings = {name: model_record[name] for name in ("limit", "limit_reset", "expires_at", "tags")}
    content = fleet.locate_file(model).read_text()
    with closing(sqlite3.connect(fleet.services.store / DATABASE_NAME)) as database, database:
        pattern = [f"*/{model}"]
        versions = database.execute("SELECT * FROM versions WHERE path GLOB ?", pattern).fetchall()
        files = database.execute("SELECT * FROM files WHERE path GLOB ?", pattern).fetchall()
        for number, customer in enumerate(customers):
            name = model_record["name"].replace(model, customer)
            created = account.create_key(authorization, {**settings, "name": name})
            replacements = {
                model: customer,
                model_key: created["key"],
                model_record["hash"]: created["data"]["hash"],
                model_record["label"]: created["data"]["label"],
                # Equal hashes would share their memory, and count as keys that customers share.
                **{old_key: key_hash(old_key + customer) for old_key in old_keys},
            }
            if old_keys:
                account.spend(created["data"]["hash"], 1 + number / len(customers))
            for statement, rows in (
                ("INSERT INTO versions VALUES (?, ?, ?, ?, ?)", versions),
                ("INSERT INTO files VALUES (?, ?, ?)", files),
            ):
                copies = ([_substitute(cell, replacements) for cell in row] for row in rows)
                database.executemany(statement, copies)
            file = fleet.locate_file(customer)
            file.touch(mode=0o600)
            file.write_text(_substitute(content, replacements))


def _substitute(value: Any, replacements: dict[str, str]) -> Any:
    """Return text or bytes with the replacements applied, and any other value unchanged."""
    if isinstance(value, bytes):
        return _substitute(value.decode(), replacements).encode()
    if isinstance(value, str):
        for old, new in replacements.items():
            value = value.replace(old, new)
    return value
