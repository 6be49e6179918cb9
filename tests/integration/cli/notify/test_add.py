"""`rotator notify add`, with a destination on the loopback address."""

import os
import stat

import pytest

from rotator.adapters.notify import _load_destination, find_url_problem
from rotator.secret import Secret
from tests.support.docs.guides import blocks
from tests.support.network.loopback import Receiver

ADD = ("notify", "add", "--yes")


@pytest.fixture
def receiver():
    with Receiver() as server:
        yield server


def call(stand, *arguments: str, stdin: str = "", code: int = 0, **environment: str) -> str:
    result = stand.call(*arguments, stdin=stdin, **environment)
    assert result.exit_code == code, result.output
    assert "private-token" not in result.output
    return result.output


def test_the_documented_commands_add_and_test_a_destination(
    embedded, machine, receiver, monkeypatch
) -> None:
    add, test = (block.split()[1:] for block in blocks("monitoring.md", "Set up notifications"))
    config = f"# a comment\n{embedded.path.read_text()}"
    embedded.path.write_text(config)
    url, file = receiver.url("json"), machine.home / ".config/rotator/notify-url"
    monkeypatch.setattr(os, "isatty", lambda _: True)

    assert str(file) in call(embedded, *add, stdin=f"{url}\nn\n", code=1)
    assert (embedded.path.read_text(), receiver.messages, file.exists()) == (config, [], False)

    assert "daemon" not in call(embedded, *add, stdin=f"{url}\ny\n")
    assert b"This is a test" in receiver.messages[0].body
    assert (file.read_text(), stat.S_IMODE(file.stat().st_mode)) == (f"{url}\n", 0o600)
    assert embedded.path.read_text().startswith(config)
    assert "sent to 1 destination" in call(embedded, *test)
    assert len(receiver.messages) == 2


def test_each_destination_is_added_once(embedded, machine, receiver) -> None:
    url = receiver.url("json")
    call(embedded, *ADD, stdin=f"{url}\r\n")
    call(embedded, *ADD, stdin=f'"{url}/other"')
    assert "already configured" in call(embedded, *ADD, stdin=url)
    urls = [source.file.read_text().strip() for source in embedded.config().notify.to]
    assert urls == [url, f"{url}/other"]


def test_the_path_of_a_url_may_start_in_the_home_directory(embedded, machine, receiver) -> None:
    (machine.home / "url").write_text(receiver.url("json"))
    embedded.write(more='[notify]\nto = [{ file = "~/url" }]\n')
    call(embedded, "notify", "test")
    assert len(receiver.messages) == 1


def test_nothing_is_changed_on_failure(embedded, machine, receiver) -> None:
    config, url = embedded.path.read_text(), receiver.url("json")
    for text, cause in {
        "": "no URL was given",
        f"{url}\n{url}": "give one URL",
        url + "x" * 200_000: "too long",
        "private-token": "is not an apprise URL",
        receiver.url("http"): "replace `http` with `json`",
    }.items():
        assert cause in call(embedded, *ADD, stdin=text, code=2)
    assert "add --yes" in call(embedded, "notify", "add", stdin=url, code=2)
    assert "not an argument" in call(embedded, *ADD, url, code=2)
    wrapper = {"STATE_DIRECTORY": "/var/lib/rotator", "LOGS_DIRECTORY": "/var/log/rotator"}
    assert "as a credential" in call(embedded, *ADD, stdin=url, code=2, **wrapper)
    assert receiver.messages == []
    receiver.status = 404
    assert "returned HTTP 404; check the URL" in call(embedded, *ADD, stdin=url, code=1)
    assert embedded.path.read_text() == config
    assert not list(machine.home.iterdir())


@pytest.mark.parametrize(
    ("url", "service"),
    [
        ("https://hooks.slack.com/services/T0000/B0000/abcDEF123", "Slack"),
        (f"https://discord.com/api/webhooks/{'1' * 19}/{'a_B-' * 17}", "Discord"),
        (f"https://discordapp.com/api/webhooks/{'1' * 19}/{'a_B-' * 17}", "Discord"),
    ],
)
def test_a_plain_webhook_url_is_converted_without_a_request(url: str, service: str) -> None:
    assert find_url_problem(Secret(url)) == ""
    (converted,), _ = _load_destination(Secret(url))
    assert converted.service_name == service
    assert url.rpartition("/")[2] in converted.url()
