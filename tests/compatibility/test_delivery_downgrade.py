"""0.5.0 works again once `files` and the new hook settings are removed."""

from __future__ import annotations

import pytest

from tests.compatibility.stages import Program
from tests.support.application import NAME, Application


@pytest.mark.slow
def test_the_release_before_files_rotates_in_the_middle_of_a_failed_delivery(embedded, released):
    app = Application(embedded)
    app.configure(app.hook("build"), app.hook("push", push=True))
    app.set_failing("push")
    app.run("rotate", NAME, code=3)
    undelivered = embedded.value()

    embedded.write()
    earlier = Program(embedded, released(5))
    for command in (f"rotate {NAME}", "run --once", "history"):
        earlier.do(command)
    assert embedded.value() != undelivered
    assert all(map(embedded.works, (app.first, undelivered, embedded.value())))
