"""A restore of Vault reopens no access that was stopped after the backup."""

from copy import deepcopy
from datetime import timedelta

import pytest

from rotator.sandbox.openrouter import key_hash
from tests.support.scenarios.customers import GROUP
from tests.support.stand import CALM, FIELD
from tests.support.tables import cases

APP = "billing-api"
CUSTOMER = "customers/acme"
HOUR = timedelta(hours=1)

pytestmark = pytest.mark.usefixtures("advance_clock")


class Company:
    """An application and a customer, with a backup of Vault."""

    def __init__(self, stand, on_disabled="hold"):
        self.stand = stand
        self.account = stand.sandbox.account
        stand.write(policy=f'{CALM}\non_disabled = "{on_disabled}"', more=GROUP)
        self.do("run --once", "customer add acme")
        self.back_up()

    def do(self, *commands):
        for command in commands:
            self.stand.times.advance(HOUR)
            result = self.stand.call(*command.split())
        return result

    def back_up(self):
        self.backup = deepcopy(self.stand.sandbox.vault.secrets)
        self.first = {name: self.served(name) for name in (APP, CUSTOMER)}

    def restore(self):
        self.stand.sandbox.vault.secrets = self.backup
        assert self.do("adopt --all").exit_code == 0

    def served(self, name):
        path = "keys/acme" if name == CUSTOMER else f"apps/{name}"
        return key_hash(self.stand.sandbox.vault.read(path)["data"][FIELD])

    def works(self, name):
        key = self.stand.issued()[self.served(name)]
        return not (key["disabled"] or key["deleted"])

    def disable(self, name):
        self.account.set_disabled(self.served(name), disabled=True)

    def delete_first_key(self, name):
        self.account.set_deleted(self.first[name])


def stop_after_leak(company):
    company.do(f"rotate {APP} --compromised --yes")
    company.disable(APP)


def stop_long_ago(company):
    stop_after_leak(company)
    company.delete_first_key(APP)


STOPS = {
    "a disabled key": (APP, lambda company: company.disable(APP)),
    "a disabled successor": (APP, stop_after_leak),
    "a deleted key with a disabled successor": (APP, stop_long_ago),
    "a suspension": (CUSTOMER, lambda company: company.do("customer suspend acme")),
    "a suspension after a rotation": (
        CUSTOMER,
        lambda company: company.do(f"rotate {CUSTOMER}", "customer suspend acme"),
    ),
    "a customer's deleted key": (CUSTOMER, lambda company: company.delete_first_key(CUSTOMER)),
}


@pytest.mark.parametrize("on_disabled", ["hold", "rotate"])
@cases("name, stop", STOPS)
def test_a_stopped_target_waits_for_a_rotation_by_name(stand, name, stop, on_disabled):
    company = Company(stand, on_disabled)
    stop(company)
    company.restore()
    company.do("rotate --all --yes", "run --once", "run --once")
    assert not company.works(name)
    assert f"rotator rotate {name}" in company.do(f"status {name}").stdout
    company.do(f"rotate {name}")
    assert company.works(name)


@pytest.mark.parametrize("on_disabled", ["hold", "rotate"])
@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_customer_whose_suspension_was_repeated_can_be_resumed(stand, on_disabled, is_deleted):
    company = Company(stand, on_disabled)
    company.do("customer suspend acme")
    if is_deleted:
        company.delete_first_key(CUSTOMER)
    company.restore()
    assert company.do("customer suspend acme", "customer resume acme").exit_code == 0
    assert company.works(CUSTOMER)
    assert company.served(CUSTOMER) != company.first[CUSTOMER]


@pytest.mark.parametrize("stop", [stop_after_leak, stop_long_ago])
def test_the_advised_hold_is_not_advised_again_and_its_release_reopens_nothing(stand, stop):
    company = Company(stand, "rotate")
    stop(company)
    company.restore()
    advice = f"rotator hold {APP}"
    assert advice in company.do("run --once").output
    company.do(f"hold {APP} --why stopped", "rotate --all --yes")
    for command in ("run --once", f"status {APP}"):
        assert advice not in company.do(command).output
    assert not company.works(APP)
    assert advice in company.do(f"release {APP}", "run --once").output
    assert not company.works(APP)


def test_a_leak_response_does_not_wait(stand):
    company = Company(stand, "rotate")
    company.disable(APP)
    company.restore()
    company.do("rotate --all --compromised --yes")
    assert company.works(APP)


@pytest.mark.parametrize("name", [APP, CUSTOMER])
@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_key_with_an_enabled_successor_is_replaced(stand, name, is_deleted):
    company = Company(stand)
    company.do(f"rotate {name}", f"retire {name}")
    if is_deleted:
        company.delete_first_key(name)
    company.restore()
    company.do("run --once")
    assert company.works(name)


def test_an_applications_deleted_key_without_a_successor_is_replaced(stand):
    company = Company(stand)
    company.delete_first_key(APP)
    company.restore()
    company.do("run --once")
    assert company.works(APP)


def test_keys_that_stop_working_after_the_adoption_are_replaced(stand):
    company = Company(stand, "rotate")
    company.restore()
    company.do("run --once")
    company.disable(APP)
    company.delete_first_key(CUSTOMER)
    company.do("run --once")
    assert (company.works(APP), company.works(CUSTOMER)) == (True, True)


def test_an_earlier_adoption_does_not_vouch_for_a_later_restore(stand):
    company = Company(stand)
    company.do("adopt --all", "run --once")
    company.back_up()
    company.delete_first_key(CUSTOMER)
    company.restore()
    company.do("run --once")
    assert not company.works(CUSTOMER)


def test_stopped_customers_do_not_keep_another_key_from_being_replaced(stand):
    company = Company(stand)
    company.do(*(f"customer add other{number}" for number in range(4)))
    company.back_up()
    for key in stand.issued().keys() - set(company.first.values()):
        company.account.set_deleted(key)
    company.restore()
    company.do("run --once")
    stand.times.advance(48 * HOUR)
    company.delete_first_key(APP)
    company.do("run --once")
    assert company.works(APP)


@pytest.mark.parametrize("is_restored", [True, False])
def test_a_rollback_to_a_key_from_before_the_restore_needs_its_hash(stand, is_restored):
    company = Company(stand)
    old = company.served(APP)
    if not is_restored:
        company.do("adopt --all")
    company.do(f"rotate {APP}", f"retire {APP}")
    if is_restored:
        company.back_up()
        company.restore()
    result = company.do(f"rollback {APP}")
    assert (company.served(APP) != old) is is_restored
    assert (f"rotator rollback {APP} {old[:12]}" in result.output) is is_restored
    company.do(f"rollback {APP} {old[:12]}")
    assert (company.served(APP), company.works(APP)) == (old, True)


@pytest.mark.parametrize("is_disable_in_backup", [True, False])
def test_a_refused_rollback_warns_of_a_leak_and_advises_a_new_key_first(
    stand, is_disable_in_backup
):
    company = Company(stand)
    company.do(f"rotate {APP}")
    company.back_up()
    company.do(f"retire {APP}")
    if is_disable_in_backup:
        company.back_up()
    company.restore()
    output = " ".join(company.do(f"rollback {APP}").output.split())
    assert output.index("may have leaked") < output.index(f"`rotator rotate {APP}`")
    assert output.index(f"`rotator rotate {APP}`") < output.index(f"`rotator rollback {APP} ")


def test_a_rollback_to_an_enabled_key_from_before_the_restore_needs_no_hash(stand):
    company = Company(stand)
    old = company.served(APP)
    company.do(f"rotate {APP}", "adopt --all", f"rollback {APP}")
    assert company.served(APP) == old
