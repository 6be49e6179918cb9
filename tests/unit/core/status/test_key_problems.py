"""What `rotator check` says about a target whose ledger records no key."""

from rotator.core.status.key_problems import find_key_problem
from rotator.core.status.target_status import build_target_status
from rotator.core.target import AccessState
from tests.support.samples.builders import FOREIGN, ledger, plan, snapshot, target
from tests.support.tables import cases


def find_problem(*, access=AccessState.ACTIVE, foreign=None, has_working_key=False):
    observed = snapshot(
        ledger(served=None, foreign=foreign), target=target(access=access), may_read_values=False
    )
    planned = plan(observed)
    return find_key_problem(
        build_target_status(observed, planned), planned, has_working_key=has_working_key
    )


def test_an_active_target_with_an_empty_field_fails_the_check():
    problem = find_problem()
    assert problem.is_failure
    assert "its field is empty" in problem.detail


@cases(
    "state",
    {
        "the target has ended": {"access": AccessState.ENDED},
        "the field holds a foreign value": {"foreign": FOREIGN},
        "the field has a working key by now": {"has_working_key": True},
    },
)
def test_no_key_is_reported_missing_if(state):
    assert find_problem(**state) is None
