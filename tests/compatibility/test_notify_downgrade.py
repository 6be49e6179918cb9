"""The previous release runs what `notify add` and `service install --ping` wrote."""

import shlex

import pytest

from tests.compatibility.history import PREVIOUS
from tests.support.network.loopback import Receiver
from tests.support.releases.stages import Program
from tests.support.scenarios.application import NAME
from tests.support.schedulers import FakeMachine


@pytest.mark.slow
def test_the_previous_release_rotates_notifies_and_pings(embedded, released, tmp_path) -> None:
    embedded.write(more='[[hook]]\non = "published"\ncall = ["/bin/sh", "-c", ":"]\n')
    with Receiver() as receiver:
        with pytest.MonkeyPatch.context() as patch:
            machine = FakeMachine(tmp_path, patch)
            for result in (
                embedded.call("notify", "add", "--yes", stdin=receiver.url("json")),
                embedded.call("service", "install", "--yes", "--ping", receiver.url()),
                embedded.call("run", "--once"),
            ):
                assert result.exit_code == 0, result.output
        first = embedded.value()
        receiver.messages.clear()

        words = shlex.split(machine.crontab.decode(), comments=True)
        scheduled = " ".join(words[words.index("--config") + 2 : words.index(">/dev/null")])
        Program(embedded, released(PREVIOUS)).do(f"rotate {NAME}", "notify test")
        Program(embedded, released(PREVIOUS)).do(scheduled)
    assert [message.method for message in receiver.messages] == ["POST", "GET"]
    assert embedded.value() != first
    assert all(map(embedded.works, (first, embedded.value())))
