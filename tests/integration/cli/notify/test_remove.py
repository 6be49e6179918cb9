"""`rotator notify list` and `rotator notify remove`."""

import os

import pytest

from rotator.config import load
from tests.support.docs.guides import blocks
from tests.support.network.loopback import Receiver


@pytest.fixture
def receiver():
    with Receiver() as server:
        yield server


@pytest.fixture
def notify(embedded, machine):
    def call(*arguments, stdin="", code=0):
        result = embedded.call("notify", *arguments, stdin=stdin)
        assert result.exit_code == code, (result.output, result.exception)
        assert "private-token" not in result.output
        return " ".join(result.output.split())

    return call


def test_the_documented_commands_undo_the_setup(embedded, machine, notify, receiver) -> None:
    embedded.call("service", "install", "--yes")
    before = embedded.path.read_text()
    for scheme in ("json", "form"):
        notify("add", "--yes", stdin=receiver.url(scheme))
    embedded.call("service", "install", "--yes", "--ping", receiver.url("http"))
    block = "".join(
        blocks("cli.md", "rotator notify list") + blocks("cli.md", "rotator notify remove")
    )
    listing, second, ping = (line.split()[2:] for line in block.splitlines())

    listed = notify(*listing)
    assert all(row in listed for row in ("1 JSON file", "2 Form file", "ping dead man's switch"))
    assert "Form" in notify(*second, "--yes")
    assert "Pause or delete" in notify(*ping, "--yes")
    assert "sent to 1 destination" in notify("test")
    assert "no other destination is left" in notify("remove", "--yes")

    assert embedded.path.read_text().strip() == before.strip()
    assert not list(machine.home.glob(".config/rotator/*-url*"))
    assert "notify add" in notify("list")


def test_an_unclear_or_declined_removal_changes_nothing(
    embedded, notify, receiver, monkeypatch
) -> None:
    assert "no destination" in notify("remove", "--yes", code=2)
    for scheme in ("json", "form"):
        notify("add", "--yes", stdin=receiver.url(scheme))
    before = embedded.path.read_text()
    url = receiver.url("json")
    for arguments in ([], ["0"], ["ping"], [url], ["1", url]):
        assert "one ID" in notify("remove", "--yes", *arguments, code=2)
    monkeypatch.setattr(os, "isatty", lambda _: True)
    notify("remove", "1", stdin="n\n", code=1)
    assert embedded.path.read_text() == before
    assert "unreadable" not in notify("list")


def test_a_deleted_file_can_be_replaced_or_removed(embedded, notify, receiver) -> None:
    for _ in range(2):
        notify("add", "--yes", stdin=receiver.url("json"))
        (source,) = load(embedded.path).notify.to
        source.file.unlink()
    assert "1 unreadable" in notify("list")
    notify("remove", "1", "--yes")
    assert load(embedded.path).notify is None


def test_a_file_that_another_configuration_needs_is_kept(embedded, notify, receiver) -> None:
    notify("add", "--yes", stdin=receiver.url("json"))
    other = embedded.path.with_name("staging.toml")
    other.write_text(embedded.path.read_text())
    notify("remove", "--yes")
    assert load(other).notify.to[0].file.exists()


@pytest.mark.parametrize(
    "table", ["[notify]\nto = [{{ file = '{}' }}]", "[[notify.to]]\nfile = '{}'"]
)
def test_the_operator_s_own_file_is_kept(embedded, notify, receiver, table) -> None:
    file = embedded.folder / "notify-url"
    file.write_text(receiver.url("json"))
    embedded.path.write_text(f"{embedded.path.read_text()}\n{table.format(file)}\n")
    notify("remove", "--yes")
    assert (load(embedded.path).notify, file.exists()) == (None, True)


def test_the_last_destination_stays_while_a_hook_needs_it(embedded, notify, receiver) -> None:
    notify("add", "--yes", stdin=receiver.url("json"))
    hook = '[[hook]]\non = "published"\ncall = "notify"\n'
    embedded.path.write_text(embedded.path.read_text() + hook)
    assert "delete that hook" in notify("remove", "--yes", code=2)
