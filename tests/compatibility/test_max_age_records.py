"""The previous release reads the records of `max_age`, and the audit events of `keys limit`."""

from datetime import timedelta

import pytest

from tests.compatibility.history import PREVIOUS
from tests.support.releases.stages import Program


@pytest.mark.slow
def test_the_previous_release_works_on_the_same_store(embedded, released):
    embedded.write(policy='every = "30d"\nmax_age = "90d"')
    embedded.times.shift -= timedelta(days=400)
    old_key = embedded.make_key()
    embedded.times.shift += timedelta(days=400)
    embedded.make_key("notebook")
    (notebook,) = (key for key, data in embedded.issued().items() if data["name"] == "notebook")
    embedded.put(old_key)
    assert embedded.call("adopt", "billing-api").exit_code == 0
    assert embedded.call("keys", "limit", notebook, "5/never").exit_code == 0
    assert "spend/max-age-" in embedded.audit.read_text()

    previous = Program(embedded, released(PREVIOUS))
    for program in (Program(embedded), previous):
        result = program.run("run", "--once")
        assert result.returncode == 3, result.stderr
        assert "billing-api: overdue, nothing done" in result.stdout
    previous.do("history", "audit verify")
    assert embedded.value() == old_key
