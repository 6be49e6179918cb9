"""The tasks of the second month, done by following the manual and rotator's own messages.

Both deployments give rotator a read-only configuration, and no operator's login.
"""

import re
import shlex
import time
from abc import ABC, abstractmethod
from contextlib import ExitStack
from hashlib import sha256

from rotator.sandbox.consumers import ConsumerFleet, ConsumerTarget
from tests.deployment.node import WAIT_SECONDS
from tests.deployment.site import with_quick_retirement
from tests.support.docs.manual_edits import apply_printed_edit
from tests.support.stand import FIELD, eventually


class Deployment(ABC):
    """What the guides do differently under systemd and on Kubernetes."""

    @abstractmethod
    def run_block(self, block: str) -> str:
        """Run commands as Vault's administrator, assert their success, and return their output."""

    @abstractmethod
    def command(self, arguments: str) -> str:
        """Return the shell command that runs rotator in the deployment."""

    @abstractmethod
    def read_config(self) -> str: ...

    @abstractmethod
    def write_config(self, text: str) -> None: ...

    @abstractmethod
    def check_new_config(self) -> str:
        """Return the output of `check` for the edited file, which is not applied yet."""

    def append_policy(self) -> None:
        """Add the lines that `check` prints."""
        if lines := re.findall(r"add to a policy: (path .+)", self.check_new_config()):
            self.run_block(
                f"{{ vault policy read rotator; printf '%s\\n' {shlex.join(lines)}; }} | "
                "vault policy write rotator -"
            )

    @abstractmethod
    def replace_policy(self) -> None: ...

    @abstractmethod
    def apply(self) -> None:
        """Reload or roll out the configuration."""

    @abstractmethod
    def add_destination(self, url: str) -> None: ...

    @abstractmethod
    def store_management_key(self, key: str) -> None: ...


class SecondMonth(ExitStack):
    """An operator with the target `billing-api`, whose application calls until the block ends."""

    def __init__(self, deployment, sandbox, receiver, vault_url, vault_token):
        super().__init__()
        self._deployment = deployment
        self._sandbox = sandbox
        self._receiver = receiver
        self._vault = {"vault_url": vault_url, "vault_token": vault_token}
        self._applications = []
        self._revoked = set()

    def run_tasks(self, destination_url):
        self._destination_url = destination_url
        config = with_quick_retirement(self._deployment.read_config())
        # Only a resync looks at a removed target.
        self._deployment.write_config(config.replace("[daemon]\n", '[daemon]\nresync = "1m"\n'))
        self._start_application("billing")
        for task in (
            self.add_destination,
            self.add_application,
            self.change_limit,
            self.remove_limit,
            self.rename,
            self.move,
            self.remove_and_revoke,
            self.replace_management_key,
        ):
            print("==>", task.__name__)
            task()
            eventually(lambda: self._rotator("status")[0] == 0, "a healthy status", WAIT_SECONDS)
            self._succeed("check")
            assert not any(fleet.report().failures for fleet in self._applications)
            assert len(self._receiver.messages) == 1, self._receiver.messages

    # The tasks

    def add_destination(self):
        code, output = self._rotator(f"notify add --yes <<< {self._destination_url}")
        assert (code, "`notify.to`" in output) == (2, True), output
        self._deployment.add_destination(self._destination_url)
        self._succeed("notify test")

    def add_application(self):
        bearer = f"Bearer {self._sandbox.management_key}"
        key = self._sandbox.account.create_key(bearer, {"name": "shop"})["key"]
        self._deployment.run_block(f"vault kv put secret/apps/shop {FIELD}={key}")
        self._shop = self._start_application("shop")
        code, output = self._rotator("add secret/apps/shop")
        assert code == 2, output
        (line,) = re.findall(r"or append `(.+?)`", output)
        self._deployment.run_block(
            f"{{ vault policy read rotator; echo '{line}'; }} | vault policy write rotator -"
        )
        self._follow("add secret/apps/shop")
        self._rotate("shop", "shop")

    def change_limit(self):
        self._follow("add --name shop --limit 50/month")
        eventually(lambda: self._key("shop")["limit"], "the limit is set", WAIT_SECONDS)

    def remove_limit(self):
        self._follow("add --name shop --limit none")
        assert self._key("shop")["limit"] is None
        self._rotate("shop", "shop")
        assert self._key("shop")["limit"] is None

    def rename(self):
        self._edit('name = "billing-api"', 'name = "billing"')
        self._rotate("billing", "billing")

    def move(self):
        self._succeed("rotate shop")  # the old key must finish at the former path
        self._deployment.run_block(f"vault kv put secret/apps/store {FIELD}={self._value('shop')}")
        self._edit('"secret/apps/shop"', '"secret/apps/store"')
        former, self._shop = self._shop, self._start_application("store")
        former.stop()
        self._deployment.run_block("vault kv metadata delete secret/apps/shop")
        self._rotate("shop", "store")

    def remove_and_revoke(self):
        assert self._shop.report().failures == ()
        revoked = self._key("store")["hash"]
        self._follow("remove shop --revoke")
        (first, *_) = eventually(lambda: self._shop.report().failures, "a rejection", WAIT_SECONDS)
        assert (first.status, first.key_hash) == (401, revoked)
        self._shop.stop()
        self._applications.remove(self._shop)
        self._revoked.add(revoked)  # it stays in the secret, so it is never deleted
        self._deployment.replace_policy()

    def replace_management_key(self):
        self._deployment.store_management_key(self._sandbox.account.add_management_key())
        self._succeed("check")
        deadline = time.monotonic() + 120
        eventually(lambda: time.monotonic() > deadline, "the manual's two minutes", 180)
        self._sandbox.account.set_deleted(sha256(self._sandbox.management_key.encode()).hexdigest())
        self._rotate("billing", "billing")

    # The operator's steps

    def _rotator(self, arguments):
        command = self._deployment.command(arguments)
        output, _, code = self._deployment.run_block(
            # kubectl would interleave the two streams in any order.
            f"code=0; {command} 2>errors || code=$?; cat errors; echo; printf $code"
        ).rpartition("\n")
        print(f"$ rotator {arguments}\n{output}")
        return int(code), output

    def _succeed(self, arguments):
        code, output = self._rotator(arguments)
        assert code == 0, output

    def _follow(self, arguments):
        """Run a command that prints an edit, and do what it says."""
        code, output = self._rotator(f"{arguments} --yes")
        assert code == 2, output
        self._apply(apply_printed_edit(self._deployment.read_config(), output))
        if "then repeat this command" in output:
            self._succeed(f"{arguments} --yes")

    def _edit(self, old, new):
        text = self._deployment.read_config()
        assert old in text
        self._apply(text.replace(old, new))

    def _apply(self, text):
        self._deployment.write_config(text)
        self._deployment.append_policy()
        self._deployment.apply()

    def _rotate(self, name, secret):
        """Rotate a key, and wait until the daemon has deleted every old key."""
        before = self._value(secret)
        self._succeed(f"rotate {name}")
        assert self._value(secret) != before
        self._wait_for_old_keys()

    # What the applications see

    def _start_application(self, secret):
        fleet = ConsumerFleet(
            [ConsumerTarget(secret, "secret", f"apps/{secret}", FIELD)],
            openrouter_url=self._sandbox.openrouter_url,
            rate=1,
            cache_for=2,
            timeout=WAIT_SECONDS,
            **self._vault,
        )
        self._applications.append(self.enter_context(fleet))
        eventually(lambda: fleet.report().calls, "the application calls", WAIT_SECONDS)
        return fleet

    def _value(self, secret):
        return self._deployment.run_block(f"vault kv get -field={FIELD} secret/apps/{secret}")

    def _key(self, secret):
        key_hash = sha256(self._value(secret).encode()).hexdigest()
        return next(key for key in self._sandbox.account.all_keys() if key["hash"] == key_hash)

    def _wait_for_old_keys(self):
        secrets = re.findall(r'(?m)^secret = "secret/apps/(\w+)"', self._deployment.read_config())
        served = {self._key(secret)["hash"] for secret in secrets}

        def list_keys():
            keys = self._sandbox.account.all_keys()
            return {key["hash"] for key in keys if not key["management"] and not key["deleted"]}

        eventually(
            lambda: list_keys() == served | self._revoked, "every old key is deleted", WAIT_SECONDS
        )
