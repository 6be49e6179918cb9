"""The commands that manage, test and deploy `notify.urgent`."""

import pytest
from apprise.plugins.apprise_api import NotifyAppriseAPI

from rotator.config import load
from tests.support.docs.guides import blocks
from tests.support.notifications import configure_lists


@pytest.fixture
def call(embedded, machine):
    def call(command, stdin="", code=0, **environment):
        result = embedded.call(*command.split(), stdin=stdin, **environment)
        assert result.exit_code == code, result.output
        assert "secret-token" not in result.output
        return " ".join(result.output.split())

    return call


@pytest.fixture
def both_lists(embedded, receiver, pager):
    embedded.write(more="[notify]\n" + configure_lists(embedded.folder, to=receiver, urgent=pager))


def test_the_documented_command_adds_a_pager_and_remove_undoes_it(embedded, call, receiver, pager):
    (block,) = blocks("monitoring.md", "Page only for outages")
    add = f"{block.removeprefix('rotator')} --yes"
    assert "without --urgent" in call(add, pager.typed_url, code=2)
    call("notify add --yes", receiver.typed_url)
    before = embedded.path.read_text()

    assert "can page someone" in call(add, pager.typed_url)
    assert "already configured" in call(add, pager.typed_url)
    assert "sent to 2 destinations" in call("notify test")
    assert receiver.take() == [("warning", "")] * 2
    assert pager.take() == [("failure", "")] * 3

    call(add, pager.url)
    listed = call("notify list")
    service = NotifyAppriseAPI.service_name  # depends on apprise's version
    assert all(row in listed for row in (f"1 {service} file", "3 JSON (urgent) file"))
    files = [source.file for source in embedded.config().notify.urgent]
    assert "cannot remove the last destination" in call("notify remove 1 --yes", code=2)
    assert f"{service} (urgent)" in call("notify remove 2 --yes")
    assert "no other destination" not in call("notify remove 2 --yes")
    assert embedded.path.read_text() == before
    assert not any(file.exists() for file in files)


def test_a_url_of_the_other_list_is_refused(embedded, call, receiver, pager):
    urgent = configure_lists(embedded.folder, urgent=pager)
    embedded.write(more=f'[notify]\nto = [{{ env = "CHAT" }}]\n{urgent}')
    for flag, url in (("--urgent", receiver.url), ("", pager.typed_url)):
        assert "other list" in call(f"notify add --yes {flag}", url, code=2, CHAT=receiver.url)
    assert receiver.messages == pager.messages == []


def test_urgent_requires_to_but_blocks_no_emergency(embedded, call, pager):
    embedded.write(more="[notify]\n" + configure_lists(embedded.folder, urgent=pager))
    assert "set `notify.to` too" in call("check --offline", code=2)
    assert load(embedded.path, lenient=True).targets


@pytest.mark.usefixtures("both_lists")
def test_each_list_is_tested_even_if_the_other_fails(call, receiver, pager):
    receiver.status = 404
    assert "the other recipients received" in call("notify test", code=1)
    assert pager.take()
    pager.status = 404
    output = call("notify test", code=1)
    assert all(part in output for part in ("destination 1", "destination 2", "`notify.urgent`"))
    assert "received" not in output


@pytest.mark.usefixtures("both_lists")
def test_check_covers_the_pager_without_paging(embedded, call, pager):
    assert "no problem found in the destination" in call("check")
    assert not pager.messages
    file = embedded.config().notify.urgent[0].file
    file.write_text("nonsense")
    file.chmod(0o644)
    output = call("check", code=1)
    assert "destination 2 is not an apprise URL" in output
    assert "correct its URL in `notify.urgent`" in output
    assert "urgent-url is world-readable" in output
    file.unlink()
    assert "no problem found in the destination" not in call("check", code=1)


def test_the_generated_policy_can_read_an_urgent_url(stand, receiver, pager):
    stand.sandbox.vault.write("ops/pager", {"url": pager.url})
    urgent = 'urgent = [{ vault = "secret/ops/pager#url" }]\n'
    stand.write(more=f"[notify]\n{configure_lists(stand.folder, to=receiver)}{urgent}")
    assert stand.call("notify", "test", STAND_VAULT_TOKEN=stand.least_token()).exit_code == 0
    assert pager.messages


@pytest.mark.usefixtures("machine")
def test_a_pager_can_be_added_beside_a_url_in_vault(stand, pager):
    stand.write(more='[notify]\nto = [{ vault = "secret/ops/chat#url" }]\n')
    assert stand.call("notify", "add", "--urgent", "--yes", stdin=pager.url).exit_code == 0


def test_lists_that_are_arrays_of_tables_can_be_edited(embedded, call, receiver, pager):
    embedded.write(more='[[notify.to]]\nenv = "CHAT"\n\n[[notify.urgent]]\nenv = "PAGER"\n')
    before = embedded.config().notify
    call("notify add --yes", receiver.url)
    call("notify add --urgent --yes", pager.url)
    call("notify remove 4 --yes")
    call("notify remove 2 --yes")
    assert embedded.config().notify == before
