"""`check` labels a line `ok` only if it was checked and is good."""

import re

import pytest

from rotator.sandbox.faults import Fault, FaultKind


@pytest.mark.parametrize("fault", [None, "*/key-ages-*"])
def test_what_is_unchecked_or_not_good_is_a_note(stand, fault):
    stand.write(more='[[hook]]\non = "published"\ncall = ["true"]\n')
    if fault:
        stand.sandbox.faults.add(Fault(kind=FaultKind.ERROR, path=fault, status=403, count=None))
    result = stand.call("check", "--strict")
    assert result.exit_code == 0, result.output
    notes = re.findall("^note  (.*?):", result.stdout, re.MULTILINE)
    assert {"hooks", "Vault token", "last run", "compliance records", "served keys"} <= {*notes}
    assert not re.findall(
        "^ok .*(not checked|not run|never|should not)", result.stdout, re.MULTILINE
    )
    assert re.search("^ok    management key", result.stdout, re.MULTILINE)


@pytest.mark.parametrize(
    ("events", "advice"),
    [
        (["published"], "`rotator deliver NAME` runs them"),
        (["before_disable"], "they run only before an old key is disabled"),
        (["published", "before_disable"], "`rotator deliver NAME` runs only the `published` hooks"),
        (["published", "threshold"], "`rotator deliver NAME` runs only the `published` hooks"),
        (["threshold"], "they run only when spending reaches a threshold"),
    ],
)
def test_deliver_is_advised_only_for_the_hooks_that_it_runs(stand, events, advice):
    hooks = "".join(f'[[hook]]\non = "{event}"\ncall = ["true"]\n' for event in events)
    stand.write(more=hooks.replace('"threshold"', '"threshold"\nat = [80]'))
    assert f"not run by this check; {advice}" in " ".join(stand.call("check").stdout.split())
