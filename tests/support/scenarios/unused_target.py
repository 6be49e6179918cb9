"""A target whose application uses another key than the one that rotator has created."""

from datetime import timedelta

from tests.support.embedded import EmbeddedStand
from tests.support.notifications import Receiver, configure_lists
from tests.support.scenarios.existing_keys import hash_of, run
from tests.support.stand import Stand

NAME = "billing-api"
REAL_FIELD = "LLM_TOKEN"


def start_unused_target(
    stand: Stand, *, key_name: str = "Default key", in_secret: bool = True, **lists: Receiver
) -> str:
    """Let rotator create and rotate a target's key. Return the unmanaged key, which has no spending."""
    stand.write(more=f"[notify]\n{configure_lists(stand.folder, **lists)}")
    key = stand.make_key(key_name)
    if in_secret and isinstance(stand, EmbeddedStand):
        stand.put(key)
        stand.file().write_text(f"{REAL_FIELD}={key}\n")
    elif in_secret:
        stand.sandbox.vault.write(f"apps/{NAME}", {REAL_FIELD: key})
    run(stand, "run", "--once")
    stand.times.advance(timedelta(minutes=1))
    run(stand, "rotate", NAME)
    return key


def spend_and_run(stand: Stand, *keys: str, days: int = 1) -> int:
    """Let the keys spend after some days, and return the exit code of the next run."""
    stand.times.advance(timedelta(days=days))
    for key in keys:
        stand.sandbox.account.spend(hash_of(key), 0.01)
    return stand.call("run", "--once").exit_code


def list_warnings(receiver: Receiver) -> list[str]:
    return [message["body"] for message in receiver.messages if "ever spent" in message["body"]]
