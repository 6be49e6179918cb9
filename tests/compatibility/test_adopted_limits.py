"""0.8.0 ignores what an exempt key has spent, and this version counts it."""

from datetime import timedelta

import pytest

from tests.support.releases.stages import Program
from tests.support.scenarios.customers import GROUP
from tests.support.scenarios.existing_keys import hash_of, import_rows, make_key, run

pytestmark = pytest.mark.slow


@pytest.fixture
def adopted(stand):
    """The working key of a customer who has spent $12 of a credit of $10."""
    stand.write(
        [],
        policy='every = "365d"\ngrace = "1d"',
        more=f"{GROUP}[group.plan.credit]\nprepaid = true\n",
    )
    key = make_key(stand, 12, limit_reset=None)
    import_rows(stand, f"acme,{key},credit,,10")
    return hash_of(key)


def newest_limit(stand):
    return [*stand.issued().values()][-1]["limit"]


@pytest.mark.full
def test_limits_do_not_alternate_beside_the_previous_release(stand, released, adopted):
    def take_turns():
        for program in (Program(stand), Program(stand, released("0.8.0"))) * 2:
            program.do("run --once")
            yield newest_limit(stand)

    run(stand, "rotate", "acme")
    assert list(take_turns()) == [0, 10, 10, 10]
    stand.sandbox.account.set_disabled(adopted, disabled=True)
    assert list(take_turns()) == [0, 0, 0, 0]


def test_what_the_previous_release_has_granted_is_not_taken_back(
    stand, released, adopted, advance_clock
):
    Program(stand, released("0.8.0")).do("rotate acme")
    for _ in range(2):
        for _ in range(3):
            advance_clock(timedelta(days=20))
            run(stand, "run", "--once")
            assert newest_limit(stand) == 10
        run(stand, "rotate", "acme")
    assert stand.issued()[adopted]["deleted"]
    assert newest_limit(stand) == 10


def test_the_previous_release_does_not_count_what_an_exempt_application_had_spent(
    stand, released, advance_clock
):
    stand.write(policy='every = "365d"\ngrace = "1d"')
    stand.path.write_text(stand.path.read_text() + 'key = { limit = 50, limit_reset = "never" }\n')
    advance_clock(timedelta(days=-200))
    stand.put(make_key(stand, 460, limit=None, limit_reset=None))
    run(stand, "run", "--once")
    for stage in ("deleted", "disabled"):
        old = stand.served()
        run(stand, "rotate", "billing-api")
        stand.sandbox.account.spend(stand.served(), 1)
        while not stand.issued()[old][stage]:
            assert stand.times.shift < timedelta()
            advance_clock(timedelta(days=20))
            run(stand, "run", "--once")
    advance_clock(-stand.times.shift)  # The release runs at the real time.
    Program(stand, released("0.8.0")).do("run --once")
    assert [key["deleted"] for key in stand.issued().values()] == [True, True, False]
    run(stand, "run", "--once")
    assert newest_limit(stand) == 49
