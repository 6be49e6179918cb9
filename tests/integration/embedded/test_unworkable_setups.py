"""A setup that cannot work on the embedded store is refused before any change."""

import pytest

from rotator.services.customers import changes as customer_changes
from tests.integration.embedded.harness import GROUP, run


@pytest.mark.parametrize("spelling", ["{folder}/app/.env", "app/.env", "~/app/.env"])
def test_a_secret_that_names_an_existing_file_is_refused(embedded, monkeypatch, spelling):
    monkeypatch.setenv("HOME", str(embedded.folder))
    secret = spelling.format(folder=embedded.folder)
    embedded.write((), more=f'[[target]]\nname = "app"\nsecret = "{secret}"\n')
    run(embedded, "check", "--offline")
    (embedded.folder / "app").mkdir()
    (embedded.folder / "app/.env").touch()
    assert "rotator add" in run(embedded, "run", "--once", code=2)
    assert not embedded.issued()


def test_a_secret_that_names_a_file_below_the_current_directory_is_refused(embedded, monkeypatch):
    embedded.write((), more='[[target]]\nname = "app"\nsecret = "./app/.env"\n')
    (embedded.folder / "home/app").mkdir(parents=True)
    (embedded.folder / "home/app/.env").touch()
    monkeypatch.chdir(embedded.folder / "home")
    assert "rotator add app/.env" in run(embedded, "check", "--offline", code=2)


def test_secrets_that_differ_only_in_case_are_refused_except_with_vault(embedded):
    twin = '[[target]]\nname = "twin"\nsecret = "secret/apps/Billing-API"\n'
    embedded.write(more=twin)
    assert "only in case" in run(embedded, "check", "--offline", code=2)
    super(type(embedded), embedded).write(more=twin)
    run(embedded, "check", "--offline")


def test_ids_that_differ_only_in_case_are_refused(embedded):
    embedded.write((), more=GROUP)
    run(embedded, "customer", "add", "bob")
    sheet = embedded.folder / "customers.csv"
    sheet.write_text("member,limit\nann,5\nAnn,6\n")
    for command in (("add", "Bob"), ("add", "eve", "Eve"), ("import", sheet)):
        assert "only in case" in run(embedded, "customer", *command, code=2)
    assert len(embedded.document("status", "--all")["targets"]) == 1


def test_such_an_id_that_an_earlier_release_accepted_can_be_ended(embedded, monkeypatch):
    embedded.write((), more=GROUP)
    run(embedded, "customer", "add", "bob")
    for check in ("find_case_conflicts", "find_lookalike_ids"):
        monkeypatch.setattr(customer_changes, check, lambda *_: {})
    assert embedded.call("customer", "add", "Bob", "--timeout", "100ms").exit_code
    run(embedded, "customer", "end", "Bob")
    run(embedded, "run", "--once")
    assert embedded.works(embedded.value("customers/bob"))
