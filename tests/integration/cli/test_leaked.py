"""``rotator leaked`` stops the leaked key, and leaves every application with a working key."""

from __future__ import annotations

import hashlib
import json
import os
import pty
import re
import select
import subprocess
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from rotator.cli.common.standalone import MANAGEMENT_KEY_ENV_VAR
from rotator.core.keys.marker import KeyMarker
from rotator.sandbox.faults import Fault, FaultKind
from rotator.sandbox.server import Sandbox
from tests.integration.cli.test_outages import closed_port
from tests.integration.daemon.test_customers import GROUP
from tests.support.forkserver import ForkedCommand
from tests.support.paths import EXECUTABLE
from tests.support.stand import FIELD, QUICK, Stand, eventually

Ran = subprocess.CompletedProcess[str]


def run(text: str, *words: str, folder: Path, **environment: str) -> Ran:
    """Run the command with a text on its standard input; no part of a key may come out."""
    process = ForkedCommand(words, {"PATH": os.environ["PATH"], **environment}, folder)
    stdout, stderr = process.communicate(text, timeout=240)
    ran = subprocess.CompletedProcess(words, process.returncode, stdout, stderr)
    assert "Traceback" not in ran.stderr
    shown = re.sub(r"sk-or-v1-[0-9a-f]{3}\.\.\.[0-9a-f]{3,4}\b", "", ran.stdout + ran.stderr)
    assert "sk-or-" not in shown.replace("begin with sk-or-", "")
    return ran


def leaked(stand: Stand, text: str, *words: str) -> Ran:
    ran = run(
        text,
        "--config",
        str(stand.path),
        "--log-level",
        "info",
        "leaked",
        *words,
        folder=stand.folder,
        **stand.environment,
    )
    assert "sk-or-" not in "".join(map(json.dumps, stand.events()))
    return ran


def hashed(plaintext: str) -> str:
    return hashlib.sha256(plaintext.encode()).hexdigest()


def works(stand: Stand, plaintext: str) -> bool:
    return bool(stand.sandbox.account.works(hashed(plaintext)))


def test_a_served_key_is_replaced_and_the_other_old_keys_keep_their_grace(stand: Stand) -> None:
    stand.call("run", "--once")
    older = stand.value()
    stand.call("rotate", "billing-api")
    found = stand.value()
    ran = leaked(stand, f'export OPENROUTER_API_KEY="{found}"\r\n\n', "--yes")
    assert ran.returncode == 0, ran.stderr
    assert "The key works. billing-api uses it." in ran.stdout
    assert "OpenRouter rejects the key now." in ran.stdout
    assert not works(stand, found)
    assert stand.value() != found
    assert works(stand, stand.value())
    assert works(stand, older)


def test_a_leaked_key_that_is_put_back_is_not_enabled_again(stand: Stand) -> None:
    stand.call("run", "--once")
    found = stand.value()
    stand.call("rotate", "billing-api")
    assert leaked(stand, found, "--yes").returncode == 0
    stand.put(found)
    stand.call("run", "--once")
    assert not works(stand, found)
    assert works(stand, stand.value())


def test_a_leaked_old_key_is_disabled_and_no_other_key_changes(stand: Stand) -> None:
    stand.call("run", "--once")
    values = [stand.value()]
    for _ in range(2):
        stand.call("rotate", "billing-api")
        values.append(stand.value())
    ran = leaked(stand, values[1], "--yes")
    assert ran.returncode == 0, ran.stderr
    assert "It is an old key of billing-api." in ran.stdout
    assert [works(stand, each) for each in values] == [True, False, True]
    assert stand.value() == values[2]
    again = leaked(stand, values[1])
    assert again.returncode == 0, again.stderr
    assert "OpenRouter already rejects the key. It is an old key of billing-api." in again.stdout


def test_a_key_that_several_targets_serve_is_replaced_in_each(stand: Stand) -> None:
    names = ("billing-api", "search", "chat")
    stand.write(names)
    stand.call("run", "--once")
    found = stand.value()
    stand.call("rotate", "billing-api")  # it is an old key there, and served elsewhere
    stand.put(found, "search")
    stand.put(found, "chat")
    told = json.loads(leaked(stand, found, "--yes", "--json").stdout)
    assert told["refused"]
    assert set(told["replaced"]) == {"search", "chat"}
    assert not works(stand, found)
    assert all(works(stand, stand.value(name)) for name in names)
    assert len({stand.value(name) for name in names}) == 3


def value_of_acme(stand: Stand) -> str:
    found: str = stand.sandbox.vault.read("keys/acme")["data"][FIELD]
    return found


def test_a_customers_key_is_replaced_and_the_customer_named(stand: Stand) -> None:
    stand.write(more=GROUP)
    stand.call("member", "add", "acme")
    found = value_of_acme(stand)
    ran = leaked(stand, found, "--yes")
    assert ran.returncode == 0, ran.stderr
    assert "customers/acme (a customer) uses it." in ran.stdout
    assert not works(stand, found)
    assert works(stand, value_of_acme(stand))


def test_a_suspended_customers_leaked_key_stays_disabled_after_resuming(stand: Stand) -> None:
    stand.write(more=GROUP)
    stand.call("member", "add", "acme")
    found = value_of_acme(stand)
    stand.call("member", "suspend", "acme")
    ran = leaked(stand, found, "--yes")
    assert ran.returncode == 0, ran.stderr
    stand.call("member", "resume", "acme")
    assert not works(stand, found)
    assert works(stand, value_of_acme(stand))


def test_a_suspended_customers_leaked_old_key_does_not_affect_the_served_key(stand: Stand) -> None:
    stand.write(more=GROUP)
    stand.call("member", "add", "acme")
    found = value_of_acme(stand)
    stand.call("rotate", "customers/acme")
    served = value_of_acme(stand)
    stand.call("member", "suspend", "acme")
    ran = leaked(stand, found, "--yes")
    assert ran.returncode == 0, ran.stderr
    stand.call("member", "resume", "acme")
    assert value_of_acme(stand) == served
    assert works(stand, served)
    assert not works(stand, found)


def test_a_hold_does_not_block_the_leak_response(stand: Stand) -> None:
    stand.call("run", "--once")
    found = stand.value()
    stand.call("hold", "billing-api", "--why", "lunch")
    assert leaked(stand, found, "--yes").returncode == 0
    assert not works(stand, found)
    assert works(stand, stand.value())


def on_a_terminal(
    stand: Stand, *typed: str, words: tuple[str, ...] = ("leaked",)
) -> tuple[int, str]:
    """Type one text after each question, and return the exit code and all that was shown."""
    program = str(EXECUTABLE)
    words = (program, "--config", str(stand.path), *words)
    pid, terminal = pty.fork()
    if pid == 0:
        os.execve(program, words, {"PATH": os.environ["PATH"], **stand.environment})  # noqa: S606 - no shell is needed
    shown, answers = b"", list(typed)
    while select.select([terminal], [], [], 60)[0]:
        try:
            shown += os.read(terminal, 65536)
        except OSError:  # the command has ended
            break
        if answers and shown.endswith(b": "):
            os.write(terminal, answers.pop(0).encode())
    os.close(terminal)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]), " ".join(shown.decode().split())


def test_on_a_terminal_it_asks_and_shows_nothing_of_the_key(stand: Stand) -> None:
    stand.call("run", "--once")
    found = stand.value()
    code, shown = on_a_terminal(stand, f"{found}\n", "n\n")
    assert code == 3
    assert "Nothing was changed." in shown
    assert "Continue? [y/N]" in shown
    assert works(stand, found)
    code, shown = on_a_terminal(stand, f"{found}\n", "y\n")
    assert code == 0, shown
    assert "sk-or-" not in shown
    assert not works(stand, found)


def test_on_a_terminal_it_asks_before_a_whole_text_is_replaced(stand: Stand) -> None:
    stand.put("# my notes")
    words = ("rotate", "billing-api", "--overwrite-foreign")
    code, shown = on_a_terminal(stand, "n\n", words=words)
    assert (code, stand.value()) == (1, "# my notes")
    assert "from version 1: " in shown
    assert on_a_terminal(stand, "y\n", words=words)[0] == 0
    assert works(stand, stand.value())


def test_typing_the_targets_name_confirms_disabling_another_installations_key(stand: Stand) -> None:
    stand.call("run", "--once")
    found = stand.make_key(str(KeyMarker("prod", "f" * 16, "search", "1" * 16)))
    assert on_a_terminal(stand, f"{found}\n", "y\n")[0] == 3
    assert works(stand, found)
    code, shown = on_a_terminal(stand, f"{found}\n", "search\n")
    assert code == 3
    assert "`rotator rotate search`, with its configuration," in shown
    assert not works(stand, found)


def test_an_unknown_key_is_disabled(stand: Stand) -> None:
    stand.call("run", "--once")
    found = stand.make_key("notebook")
    refused = leaked(stand, found)
    assert refused.returncode == 3
    assert "Nothing was changed. With --yes: " in refused.stderr
    assert works(stand, found)
    ran = leaked(stand, found, "--yes")
    assert ran.returncode == 0, ran.stderr
    assert (
        'No target of this configuration uses it. Its name at OpenRouter is "notebook".'
        in ran.stdout
    )
    assert not works(stand, found)
    assert works(stand, stand.value())


def test_a_target_of_another_configuration_with_the_same_state_gets_a_new_key(stand: Stand) -> None:
    stand.write(("billing-api", "search"))
    found = stand.make_key("notebook")
    stand.put(found, "search")
    stand.call("run", "--once")
    stand.write(("billing-api",))
    ran = leaked(stand, found, "--yes")
    assert ran.returncode == 3, ran.stderr
    assert "search, which is not in this configuration, may use it." in ran.stdout
    assert "`rotator rotate search`, with its configuration," in ran.stderr
    assert not works(stand, found)
    stand.write(("search",))
    assert stand.call("run", "--once").exit_code == 0, "nobody has to type a command"
    assert works(stand, stand.value("search"))


@pytest.mark.parametrize("made_by", ["rotator", "a person"])
def test_without_permission_to_read_other_ledgers_the_other_configuration_gets_advice(
    stand: Stand, made_by: str
) -> None:
    stand.write(("search",))
    if made_by == "a person":
        stand.put(stand.make_key("notebook"), "search")
    stand.call("run", "--once")
    found = stand.value("search")
    stand.write(("billing-api",))
    stand.call("run", "--once")
    root, stand.environment["STAND_VAULT_TOKEN"] = stand.sandbox.vault_token, stand.least_token()
    ran = leaked(stand, found, "--yes")
    assert not works(stand, found), "an emergency waits for nobody"
    assert "run `rotator check` there" in ran.stderr
    assert "`rotator vault-policy`" in ran.stderr
    stand.environment["STAND_VAULT_TOKEN"] = root
    stand.write(("search",))
    if made_by == "rotator":  # the key's name says for whom
        assert ran.returncode == 3
        assert "`rotator rotate search`, with its configuration," in ran.stderr
        assert stand.call("run", "--once").exit_code == 0
    else:
        assert ran.returncode == 0, "mostly there is no other configuration"
        assert "`rotator rotate search`" in stand.call("check").stdout
        assert stand.call("rotate", "search").exit_code == 0
    assert works(stand, stand.value("search"))


def test_a_target_that_could_not_be_read_at_first_gets_a_new_key_eventually(stand: Stand) -> None:
    found = stand.make_key()
    stand.put(found)
    stand.call("run", "--once")
    path = "*/apps/billing-api"
    stand.sandbox.faults.add(Fault(kind=FaultKind.ERROR, api="vault", path=path, status=500))
    ran = leaked(stand, found, "--yes")
    assert "billing-api could not be read, and may use it." in ran.stdout
    assert ran.returncode == 0, ran.stderr
    assert not works(stand, found)
    assert works(stand, stand.value())


def test_the_key_is_disabled_even_while_vault_is_unavailable(stand: Stand) -> None:
    stand.call("run", "--once")
    found = stand.value()
    stand.write(vault=f"http://127.0.0.1:{closed_port()}")
    ran = leaked(stand, found, "--yes")
    assert ran.returncode == 3, ran.stderr
    assert not works(stand, found)
    assert "billing-api may have no working key now." in ran.stderr
    assert leaked(stand, found, "--yes").returncode == 0, "it is gone"
    stand.write()
    assert stand.call("run", "--once").exit_code == 0, "nobody has to type a command"
    assert works(stand, stand.value())
    assert stand.call("rollback", "billing-api").exit_code != 0
    assert not works(stand, found)


def test_the_key_is_disabled_even_if_no_replacement_can_be_created(
    stand: Stand,
) -> None:
    stand.call("run", "--once")
    found = stand.value()
    fault = Fault(kind=FaultKind.ERROR, api="openrouter", method="POST", status=400, count=None)
    stand.sandbox.faults.add(fault)
    ran = leaked(stand, found, "--yes")
    assert ran.returncode == 3, ran.stderr
    assert "billing-api may have no working key now" in ran.stderr
    assert not works(stand, found)


def test_other_targets_get_a_new_key_even_if_one_secret_cannot_be_written(
    stand: Stand,
) -> None:
    names = ("billing-api", "chat", "search")
    stand.write(names)
    stand.call("run", "--once")
    found = stand.value()
    stand.put(found, "chat")
    stand.put(found, "search")
    path = "*/data/apps/billing-api"
    for method in ("POST", "PUT"):
        fault = Fault(
            kind=FaultKind.ERROR, api="vault", method=method, path=path, status=403, count=None
        )
        stand.sandbox.faults.add(fault)
    told = json.loads(leaked(stand, found, "--yes", "--json").stdout)
    assert not works(stand, found)
    assert works(stand, stand.value("chat"))
    assert works(stand, stand.value("search"))
    assert set(told["replaced"]) == {"chat", "search"}
    assert told["without_key"] == ["billing-api"]


def test_a_key_at_a_targets_former_path_is_disabled_and_needs_attention(
    stand: Stand,
) -> None:
    stand.call("run", "--once")
    found = stand.value()
    stand.path.write_text(stand.path.read_text().replace("apps/billing-api", "apps/moved"))
    stand.call("run", "--once")
    ran = leaked(stand, found, "--yes")
    assert not works(stand, found)
    assert works(stand, stand.value("moved"))
    assert "still works" not in ran.stderr
    assert "Applications that read it at another path are now rejected" in ran.stderr
    assert ran.returncode == 3


def test_another_installations_key_stays_enabled_and_the_output_says_where_to_stop_it(
    stand: Stand,
) -> None:
    stand.call("run", "--once")
    found = stand.make_key(str(KeyMarker("prod", "f" * 16, "billing-api", "1" * 16)))
    ran = leaked(stand, found, "--yes")
    assert ran.returncode == 3
    assert "Another installation of rotator created it for billing-api." in ran.stdout
    assert "Run `rotator leaked` where that installation runs" in ran.stderr
    assert works(stand, found)


def test_rotators_own_management_key_must_be_replaced_in_the_console(stand: Stand) -> None:
    ran = leaked(stand, stand.sandbox.management_key, "--yes")
    assert ran.returncode == 3
    assert "It is rotator's own management key, from env STAND_MANAGEMENT_KEY." in ran.stdout
    assert "Create a new management key at https://openrouter.ai" in ran.stderr


def test_a_key_of_another_account_is_reported_as_out_of_reach(stand: Stand) -> None:
    with Sandbox(seed=8) as other:
        bearer = f"Bearer {other.management_key}"
        found = other.account.create_key(bearer, {"name": "x"})["key"]
    # Both accounts are at one OpenRouter: the key works there, and the listing lacks it.
    stand.sandbox.faults.add(
        Fault(
            kind=FaultKind.ERROR,
            api="openrouter",
            path="*/key",
            status=200,
            count=None,
            body='{"data": {"label": "", "is_management_key": false}}',
        )
    )
    ran = leaked(stand, found, "--yes")
    assert ran.returncode == 3, ran.stderr
    assert "a workspace or an account that your management key cannot access." in ran.stdout


@pytest.mark.parametrize("arranged", ["429", "500"])
def test_if_openrouter_is_unavailable_the_output_links_to_the_console(
    stand: Stand, arranged: str
) -> None:
    stand.call("run", "--once")
    state = stand.state()
    stand.sandbox.faults.add(
        Fault(kind=FaultKind.ERROR, api="openrouter", status=int(arranged), count=None)
    )
    ran = leaked(stand, stand.value(), "--yes")
    assert ran.returncode == 1
    assert "nothing was changed" in ran.stderr
    assert "delete the key yourself at https://openrouter.ai/settings/keys" in ran.stderr
    assert stand.state() == state


def test_without_a_configuration_a_management_key_is_enough(tmp_path: Path) -> None:
    with Sandbox() as sandbox:
        bearer = f"Bearer {sandbox.management_key}"

        def made(name: str) -> Any:
            return sandbox.account.create_key(bearer, {"name": name})["key"]

        def call(found: str) -> Ran:
            words = ("leaked", "--yes", "--base-url", sandbox.openrouter_url)
            return run(
                found, *words, folder=tmp_path, **{MANAGEMENT_KEY_ENV_VAR: sandbox.management_key}
            )

        def asked(found: str) -> str:
            words = ("leaked", "--base-url", sandbox.openrouter_url)
            return run(
                found, *words, folder=tmp_path, **{MANAGEMENT_KEY_ENV_VAR: sandbox.management_key}
            ).stderr

        found, rotators = made("notebook"), made(str(KeyMarker("prod", "f" * 16, "chat", "1" * 16)))
        sandbox.account.spend(hashed(found), 13.5)
        assert "With --yes: It will be deleted, and applications" in " ".join(asked(found).split())
        assert sandbox.account.works(hashed(found))
        ran = call(found)
        assert ran.returncode == 0, ran.stderr
        assert not sandbox.account.works(hashed(found))
        events = [json.loads(line) for line in ran.stdout.splitlines()]
        assert [each["event"] for each in events] == [
            "operator.command",
            "key.disable",
            "key.disable",
            "operator.command",
            "key.delete",
            "key.delete",
        ]
        assert events[3]["detail"] == "deletes it; it had spent $13.50, $13.50 of it this month"
        assert call(rotators).returncode == 3
        assert sandbox.account.works(hashed(rotators))
        own = call(sandbox.management_key)
        assert own.returncode == 3
        assert MANAGEMENT_KEY_ENV_VAR in own.stderr


@pytest.mark.parametrize(
    ("text", "told"),
    [
        ("", "the input is empty"),
        (" \n", "the input is empty"),
        ("hello", "the text has no OpenRouter key"),
        ("sk-or-v1-0e6...1c96", "no key that your management key can see matches this masked key"),
        ("a" * 64, "no key that your management key can see has this SHA-256"),
        (f"sk-or-v1-{'a' * 60}", "it seems to be truncated"),
    ],
)
def test_a_text_without_one_whole_key_is_rejected(stand: Stand, text: str, told: str) -> None:
    ran = leaked(stand, text, "--yes")
    assert ran.returncode == 2
    assert told in " ".join(ran.stderr.split())


@pytest.mark.parametrize(
    "shown",
    ["{0:.12}...{1}", "{0:.14} ... {1}", "{0:.12}\\u2026{1}", "{0:.12}********{1}", "{hash}"],
)
def test_a_masked_key_or_a_hash_identifies_the_key(stand: Stand, shown: str) -> None:
    stand.call("run", "--once")
    stand.make_key("notebook")
    found = stand.value()
    text = shown.format(found, found[-3:], hash=hashed(found).upper())
    ran = leaked(stand, f'{{"raw": "{text}"}}', "--yes")
    assert ran.returncode == 0, ran.stderr
    assert "billing-api uses it." in ran.stdout
    assert not works(stand, found)
    assert works(stand, stand.value())


def test_a_masked_key_that_matches_two_keys_is_rejected_as_ambiguous(stand: Stand) -> None:
    stand.call("run", "--once")
    keys = vars(stand.sandbox.account)["_keys"]
    one, other = stand.make_key("notebook"), stand.make_key("laptop")
    keys[hashed(other)].label = keys[hashed(one)].label
    ran = leaked(stand, f"{one[:12]}...{one[-3:]}", "--yes")
    assert ran.returncode == 2
    told = " ".join(ran.stderr.split())
    assert f"{hashed(one)} (notebook)" in told
    assert f"{hashed(other)} (laptop)" in told
    assert works(stand, one)
    assert works(stand, other)
    assert leaked(stand, hashed(other), "--yes").returncode == 0
    assert [works(stand, each) for each in (one, other)] == [True, False]


def test_a_report_with_several_keys_stops_each(stand: Stand) -> None:
    stand.call("run", "--once")
    found = [stand.value(), stand.make_key("notebook"), stand.make_key("laptop")]
    masked = f"{found[2][:12]}...{found[2][-3:]}"
    lost = f"sk-or-v1-{'a' * 60}"
    whole = [{"Raw": each, "Redacted": f"{each[:12]}...{each[-3:]}"} for each in found[:2]]
    report = json.dumps([{"Raw": lost}, *whole, {"Redacted": masked}])
    ran = leaked(stand, report, "--yes", "--json")
    assert ran.returncode == 2, ran.stderr
    assert "it seems to be truncated" in " ".join(ran.stderr.split())
    told = json.loads(ran.stdout)["keys"]
    assert [each["key"] for each in told] == list(map(hashed, found))
    assert not any(works(stand, each) for each in found)
    assert works(stand, stand.value())


@pytest.mark.parametrize("known_to", ["the ledger", "the trail"])
def test_each_key_in_an_alert_is_reported_with_its_owner_and_deletion_date(
    stand: Stand, known_to: str
) -> None:
    stand.write(("billing-api", "search"), policy=QUICK)
    stand.call("run", "--once")
    old = stand.value()
    stand.call("rotate", "billing-api")

    def is_deleted() -> bool:
        stand.call("run", "--once")
        return any(each["event"] == "key.delete" and each["result"] for each in stand.events())

    eventually(is_deleted, "the old key is deleted")
    if known_to == "the ledger":
        stand.write(("billing-api", "search"), audit=str(stand.folder / "new.jsonl"))
    else:
        stand.write(("search",))
    found = {"deleted": old, "served": stand.value("search"), "never had": f"sk-or-v1-{'a' * 64}"}
    alerts = [{"number": each, "secret": key} for each, key in enumerate(found.values())]
    ran = leaked(stand, json.dumps(alerts))
    told = dict(zip(found, re.split("^Key ", ran.stdout, flags=re.MULTILINE)[1:], strict=True))
    for each, key in found.items():
        assert told[each].startswith(f"{key[:12]}...{key[-4:]}, {hashed(key)[:12]}")
    was = f"It was a key of billing-api, and rotator deleted it on {datetime.now(UTC):%Y-%m-%d}."
    assert was in told["deleted"]
    assert "The key works. search uses it." in told["served"]
    assert "The account has no such key" in told["never had"]
    assert was in leaked(stand, hashed(old)).stdout


def test_an_invalid_configuration_suggests_the_command_that_needs_none(stand: Stand) -> None:
    stand.path.write_text("[vault")
    ran = leaked(stand, stand.make_key(), "--yes")
    assert ran.returncode == 2
    assert "invalid TOML" in ran.stderr.splitlines()[0]
    assert "`rotator leaked --key-file FILE` needs no configuration" in ran.stderr


def test_a_key_passed_as_an_argument_is_rejected(stand: Stand) -> None:
    ran = leaked(stand, "", f"sk-or-v1-{'a' * 64}")
    assert ran.returncode == 2
    assert "do not pass the key as an argument" in ran.stderr


def test_a_deleted_key_needs_no_action(stand: Stand) -> None:
    ran = leaked(stand, f"sk-or-v1-{'a' * 64}", "--yes")
    assert ran.returncode == 0, ran.stderr
    assert "There is nothing left to revoke." in ran.stdout
