"""`status` says how to rotate a key that was added to a target's file later."""

import re
import shlex

from tests.support.scenarios.application import Application


def test_the_advised_command_makes_a_later_key_a_target(embedded):
    app = Application(embedded)
    app.configure()
    app.run("run", "--once")
    app.env.write_text(f"{app.env.read_text()}\nSEARCH_KEY={embedded.make_key('search')}\n")
    (command,) = re.findall(r"To rotate such a key, run `rotator ([^`]+)`", app.run("status"))
    app.run(*shlex.split(command.replace("COMMAND", "true")), "--yes")
    status = embedded.document("status")
    assert (len(status["targets"]), status["unaccounted_keys"]) == (2, [])
