"""``rotator leaked`` without its state, beside an ignored configuration, and with a short id."""

import json
import shutil

import pytest

from rotator.services.common.errors import InvalidRequestError
from rotator.services.leak_response.candidates import ShortId, find_candidates
from tests.integration.cli.leaked.harness import hashed, on_a_terminal, works
from tests.support.command_line import run_cli
from tests.support.stand import Stand


@pytest.fixture
def paste(monkeypatch):
    """Return a function that sets the input of the next `leaked` in this process."""

    def set_input(text: str) -> None:
        monkeypatch.setattr("rotator.cli.commands.leaked.command.read_input", text.encode)

    return set_input


def text_of(result) -> str:
    return " ".join(result.output.split())


@pytest.mark.parametrize("lost", ["database", "store", "vault"])
def test_a_key_is_stopped_without_state_and_the_advice_gives_a_new_one(request, paste, lost):
    stand = request.getfixturevalue("stand" if lost == "vault" else "embedded")
    stand.call("run", "--once")
    key = stand.value()
    if lost == "vault":
        stand.path.write_text(stand.path.read_text().replace('"secret/rotator"', '"secret/empty"'))
    elif lost == "store":
        shutil.rmtree(stand.store)
    else:
        for file in stand.store.glob("rotator.db*"):
            file.unlink()
    paste(key)
    result = stand.call("leaked", "--yes")
    assert (result.exit_code, works(stand, key)) == (3, False), result.output
    for command in ("adopt --all", "rotate billing-api --overwrite-foreign"):
        assert f"`rotator {command}`" in text_of(result)
        assert stand.call(*command.split()).exit_code == 0
    assert works(stand, stand.value())


@pytest.mark.parametrize("cause", ["writable", "broken link", "shadowed", "--key-file"])
def test_an_ignored_configuration_is_named(stand: Stand, paste, tmp_path, monkeypatch, cause):
    system, user = tmp_path / "etc.toml", tmp_path / "xdg" / "rotator" / "config.toml"
    for module in ("config_lookup", "app", "common.standalone"):
        monkeypatch.setattr(f"rotator.cli.{module}.DEFAULT_CONFIG_PATH", str(system))
    environment = {
        **stand.environment,
        "XDG_CONFIG_HOME": str(user.parents[1]),
        "ROTATOR_CONFIG": None,
        "OPENROUTER_MANAGEMENT_KEY": stand.sandbox.management_key,
    }
    user.parent.mkdir(0o700, parents=True)
    shutil.copy(stand.path, user)
    ignored, options = user, ["--base-url", stand.sandbox.openrouter_url]
    if cause == "writable":
        user.chmod(0o666)
    elif cause == "broken link":
        user.unlink()
        system.symlink_to("missing")
        ignored = system
    elif cause == "shadowed":
        shutil.copy(stand.path, system)
    else:
        (tmp_path / "key").write_text(stand.sandbox.management_key)
        options += ["--key-file", str(tmp_path / "key")]
    paste(key := stand.make_key("notebook"))
    result = run_cli("leaked", "--yes", *options, env=environment)
    assert f"{ignored} is ignored" in text_of(result)
    assert not works(stand, key)


def test_a_short_id_counts_only_as_the_entire_input() -> None:
    assert find_candidates(b" 0123456789AB\r\n").reported == (ShortId("0123456789ab"),)
    for text in (b"served 0123456789ab", b"0123456789ab\n0123456789ac", b"0123456789a"):
        with pytest.raises(InvalidRequestError):
            find_candidates(text)


def test_no_option_confirms_a_short_id_but_the_printed_command_works(stand: Stand, paste) -> None:
    stand.call("run", "--once")
    key = stand.value()
    paste(hashed(key)[:12])
    result = stand.call("leaked", "--yes", "--include-hashes", "--json")
    assert (result.exit_code, works(stand, key)) == (3, True)
    command = f"this key of billing-api has leaked, run `echo {hashed(key)} | rotator leaked --yes`"
    assert command in json.loads(result.stdout)["detail"]
    paste("0" * 12)
    assert "matches this key id" in text_of(stand.call("leaked", "--yes"))
    paste(hashed(key))
    assert (stand.call("leaked", "--yes").exit_code, works(stand, key)) == (0, False)


@pytest.mark.slow
def test_a_short_id_is_confirmed_on_a_terminal(stand: Stand) -> None:
    stand.call("run", "--once")
    key = stand.value()
    code, shown = on_a_terminal(stand, f"{hashed(key)[:12]}\n", "y\n", words=("leaked", "--yes"))
    assert "billing-api uses it. Is this the key that has leaked?" in shown
    assert (code, works(stand, key), works(stand, stand.value())) == (0, False, True)


def test_after_a_lost_store_rotate_inherits_from_the_key_that_is_left(embedded) -> None:
    embedded.call("run", "--once")
    account, old = embedded.sandbox.account, hashed(embedded.value())
    guardrail = account.add_guardrail(old)
    shutil.rmtree(embedded.store)
    embedded.call("adopt", "--all")
    assert embedded.call("rotate", "billing-api").exit_code == 0
    assert account.guardrail_of(hashed(embedded.value())) == guardrail
