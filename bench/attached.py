"""Count the OpenRouter requests of one rotation when keys have guardrails and allowlists.

python -m bench.attached
"""

import argparse
import subprocess
import sys
import tempfile
from collections import Counter
from pathlib import Path

from bench.servers import FIELD
from rotator.sandbox.config import write_config
from rotator.sandbox.openrouter import ALLOWLIST_FIELDS
from rotator.sandbox.server import Sandbox


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--keys", type=int, default=5000)
    keys = parser.parse_args().keys
    target = f'[[target]]\nname = "app"\nsecret = "secret/apps/app"\nfield = "{FIELD}"\n'
    with Sandbox() as sandbox, tempfile.TemporaryDirectory() as folder:
        account, authorization = sandbox.account, f"Bearer {sandbox.management_key}"
        config = write_config(sandbox, Path(folder), target)
        command = [sys.executable, "-m", "rotator", "--config", str(config), "rotate", "app"]
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
        other_hashes = [
            account.create_key(authorization, {"name": "x"})["data"]["hash"]
            for _ in range(keys - 1)
        ]
        served = account.list_keys(authorization, {"offset": keys - 1})["data"][0]["hash"]
        account.add_guardrail(served, *other_hashes)
        for path in ALLOWLIST_FIELDS:
            account.add_list(path, served, other_hashes[0])
        sandbox.calls.reset()
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
        calls = Counter(
            f"{call.method} {call.path}" for call in sandbox.calls.last() if call.api != "vault"
        )
    print(f"OpenRouter calls of one rotate, with {keys} keys that have a guardrail:")
    for call, count in calls.items():
        print(f"{count:5}  {call}")


if __name__ == "__main__":
    main()
