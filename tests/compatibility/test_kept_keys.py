"""The previous release works with what `remove` stores about a removed file and about kept keys."""

import pytest

from rotator.engine.storage.delivery_records import read_delivery_record
from rotator.sandbox.openrouter import key_hash
from rotator.services.common.connection import Caller, open_runtime
from rotator.wiring.mode import Mode
from tests.compatibility.history import PREVIOUS
from tests.support.releases.stages import Program


@pytest.mark.slow
def test_the_previous_release_runs_after_a_removal_and_can_revoke_the_kept_keys(embedded, released):
    def run(*arguments):
        result = embedded.call(*map(str, arguments))
        assert result.exit_code == 0, result.output

    embedded.write(["app"])
    key = embedded.make_key("shop")
    shop, blog = (embedded.folder / f"{name}.env" for name in ("shop", "blog"))
    for file in (shop, blog):
        file.write_text(key)
    run("add", shop, blog, "--yes")
    run("rotate", "shop")
    run("hold", "shop", "--reason", "not restarted yet")
    for file in (blog, shop):
        run("remove", file, "--yes")
    previous = Program(embedded, released(PREVIOUS))

    previous.do("run --once")
    assert embedded.works(key)
    with open_runtime(embedded.config(), Mode.READ_STORE, Caller(warn=print)) as runtime:
        assert key_hash(key) in read_delivery_record(runtime.ledgers, "shop").kept
    previous.do("remove shop --revoke --yes")
    assert not embedded.works(key)
