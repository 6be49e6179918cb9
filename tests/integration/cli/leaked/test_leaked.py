"""``rotator leaked`` stops the leaked key, and leaves every application with a working key."""

import json
import re
from pathlib import Path
from typing import Any

import pytest

from rotator.cli.common.standalone import MANAGEMENT_KEY_ENV_VAR
from rotator.core.keys.marker import KeyMarker
from rotator.sandbox.faults import Fault, FaultKind
from rotator.sandbox.server import Sandbox
from tests.integration.cli.leaked.harness import Ran, hashed, leaked, on_a_terminal, run, works
from tests.support.network.obstacles import closed_port
from tests.support.scenarios.customers import GROUP
from tests.support.stand import FIELD, QUICK, Stand, eventually


def test_a_served_key_is_replaced_and_the_other_old_keys_keep_their_grace(stand: Stand) -> None:
    stand.call("run", "--once")
    older = stand.value()
    stand.call("rotate", "billing-api")
    leaked_key = stand.value()
    result = leaked(stand, f'export OPENROUTER_API_KEY="{leaked_key}"\r\n\n', "--yes")
    assert result.returncode == 0, result.stderr
    assert "The key works. billing-api uses it." in result.stdout
    assert (
        stand.served()[:12] in result.stdout.partition(f"leaked key {hashed(leaked_key)[:12]}")[2]
    )
    assert not works(stand, leaked_key)
    assert stand.value() != leaked_key
    assert works(stand, stand.value())
    assert works(stand, older)


@pytest.mark.slow
def test_a_leaked_key_that_is_put_back_is_not_enabled_again(stand: Stand) -> None:
    stand.call("run", "--once")
    leaked_key = stand.value()
    stand.call("rotate", "billing-api")
    assert leaked(stand, leaked_key, "--yes").returncode == 0
    stand.put(leaked_key)
    stand.call("run", "--once")
    assert not works(stand, leaked_key)
    assert works(stand, stand.value())


@pytest.mark.slow
def test_a_leaked_old_key_is_disabled_and_no_other_key_changes(stand: Stand) -> None:
    stand.call("run", "--once")
    values = [stand.value()]
    for _ in range(2):
        stand.call("rotate", "billing-api")
        values.append(stand.value())
    result = leaked(stand, values[1], "--yes")
    assert result.returncode == 0, result.stderr
    assert "It is an old key of billing-api." in result.stdout
    assert [works(stand, key) for key in values] == [True, False, True]
    assert stand.value() == values[2]
    again = leaked(stand, values[1])
    assert again.returncode == 0, again.stderr
    assert "OpenRouter already rejects the key. It is an old key of billing-api." in again.stdout


@pytest.mark.slow
def test_a_key_that_several_targets_serve_is_replaced_in_each(stand: Stand) -> None:
    names = ("billing-api", "search", "chat")
    stand.write(names)
    stand.call("run", "--once")
    leaked_key = stand.value()
    stand.call("rotate", "billing-api")  # The key is now retiring in this target.
    stand.put(leaked_key, "search")
    stand.put(leaked_key, "chat")
    report = json.loads(leaked(stand, leaked_key, "--yes", "--json").stdout)
    assert report["refused"]
    assert set(report["replaced"]) == {"search", "chat"}
    assert not works(stand, leaked_key)
    assert all(works(stand, stand.value(name)) for name in names)
    assert len({stand.value(name) for name in names}) == 3


def value_of_acme(stand: Stand) -> str:
    key: str = stand.sandbox.vault.read("keys/acme")["data"][FIELD]
    return key


def test_a_customers_key_is_replaced_and_the_customer_named(stand: Stand) -> None:
    stand.write(more=GROUP)
    stand.call("customer", "add", "acme")
    leaked_key = value_of_acme(stand)
    result = leaked(stand, leaked_key, "--yes")
    assert result.returncode == 0, result.stderr
    assert "customers/acme (a customer) uses it." in result.stdout
    assert not works(stand, leaked_key)
    assert works(stand, value_of_acme(stand))


@pytest.mark.slow
def test_a_suspended_customers_leaked_key_stays_disabled_after_resuming(stand: Stand) -> None:
    stand.write(more=GROUP)
    stand.call("customer", "add", "acme")
    leaked_key = value_of_acme(stand)
    stand.call("customer", "suspend", "acme")
    result = leaked(stand, leaked_key, "--yes")
    assert result.returncode == 0, result.stderr
    stand.call("customer", "resume", "acme")
    assert not works(stand, leaked_key)
    assert works(stand, value_of_acme(stand))


@pytest.mark.slow
def test_a_suspended_customers_leaked_old_key_does_not_affect_the_served_key(stand: Stand) -> None:
    stand.write(more=GROUP)
    stand.call("customer", "add", "acme")
    leaked_key = value_of_acme(stand)
    stand.call("rotate", "customers/acme")
    served = value_of_acme(stand)
    stand.call("customer", "suspend", "acme")
    result = leaked(stand, leaked_key, "--yes")
    assert result.returncode == 0, result.stderr
    stand.call("customer", "resume", "acme")
    assert value_of_acme(stand) == served
    assert works(stand, served)
    assert not works(stand, leaked_key)


def test_a_hold_does_not_block_the_leak_response(stand: Stand) -> None:
    stand.call("run", "--once")
    leaked_key = stand.value()
    stand.call("hold", "billing-api", "--why", "lunch")
    assert leaked(stand, leaked_key, "--yes").returncode == 0
    assert not works(stand, leaked_key)
    assert works(stand, stand.value())


@pytest.mark.slow
def test_on_a_terminal_it_asks_and_shows_nothing_of_the_key(stand: Stand) -> None:
    stand.call("run", "--once")
    leaked_key = stand.value()
    code, shown = on_a_terminal(stand, f"{leaked_key}\n", "n\n")
    assert code == 3
    assert "Nothing was changed." in shown
    assert "Continue? [y/N]" in shown
    assert works(stand, leaked_key)
    code, shown = on_a_terminal(stand, f"{leaked_key}\n", "y\n")
    assert code == 0, shown
    assert "sk-or-" not in shown
    assert not works(stand, leaked_key)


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
    leaked_key = stand.make_key(str(KeyMarker("prod", "f" * 16, "search", "1" * 16)))
    assert on_a_terminal(stand, f"{leaked_key}\n", "y\n")[0] == 3
    assert works(stand, leaked_key)
    code, shown = on_a_terminal(stand, f"{leaked_key}\n", "search\n")
    assert code == 3
    assert "`rotator rotate search`, with its configuration," in shown
    assert not works(stand, leaked_key)


def test_an_unknown_key_is_disabled(stand: Stand) -> None:
    stand.call("run", "--once")
    leaked_key = stand.make_key("notebook")
    refused = leaked(stand, leaked_key)
    assert refused.returncode == 3
    assert (
        "Nothing was changed. If you confirm or add --yes, the key will be disabled"
        in refused.stderr
    )
    assert works(stand, leaked_key)
    result = leaked(stand, leaked_key, "--yes")
    assert result.returncode == 0, result.stderr
    assert (
        'No target of this configuration uses it. Its name at OpenRouter is "notebook".'
        in result.stdout
    )
    assert not works(stand, leaked_key)
    assert works(stand, stand.value())


@pytest.mark.slow
def test_a_target_of_another_configuration_with_the_same_state_gets_a_new_key(stand: Stand) -> None:
    stand.write(("billing-api", "search"))
    leaked_key = stand.make_key("notebook")
    stand.put(leaked_key, "search")
    stand.call("run", "--once")
    stand.write(("billing-api",))
    result = leaked(stand, leaked_key, "--yes")
    assert result.returncode == 3, result.stderr
    assert "search, which is not in this configuration, may use it." in result.stdout
    assert "`rotator rotate search`, with its configuration," in result.stderr
    assert not works(stand, leaked_key)
    stand.write(("search",))
    assert stand.call("run", "--once").exit_code == 0, "nobody has to type a command"
    assert works(stand, stand.value("search"))


@pytest.mark.slow
@pytest.mark.parametrize("made_by", ["rotator", "a person"])
def test_without_permission_to_read_other_ledgers_the_other_configuration_gets_advice(
    stand: Stand, made_by: str
) -> None:
    stand.write(("search",))
    if made_by == "a person":
        stand.put(stand.make_key("notebook"), "search")
    stand.call("run", "--once")
    leaked_key = stand.value("search")
    stand.write(("billing-api",))
    stand.call("run", "--once")
    root, stand.environment["STAND_VAULT_TOKEN"] = stand.sandbox.vault_token, stand.least_token()
    result = leaked(stand, leaked_key, "--yes")
    assert not works(stand, leaked_key), "an emergency waits for nobody"
    assert "run `rotator check` there" in result.stderr
    assert "`rotator vault-policy`" in result.stderr
    stand.environment["STAND_VAULT_TOKEN"] = root
    stand.write(("search",))
    if made_by == "rotator":  # The key's name identifies its target.
        assert result.returncode == 3
        assert "`rotator rotate search`, with its configuration," in result.stderr
        assert stand.call("run", "--once").exit_code == 0
    else:
        assert result.returncode == 0, "mostly there is no other configuration"
        assert "`rotator rotate search`" in stand.call("check").stdout
        assert stand.call("rotate", "search").exit_code == 0
    assert works(stand, stand.value("search"))


def test_a_target_that_could_not_be_read_at_first_gets_a_new_key_eventually(stand: Stand) -> None:
    leaked_key = stand.make_key()
    stand.put(leaked_key)
    stand.call("run", "--once")
    path = "*/apps/billing-api"
    stand.sandbox.faults.add(Fault(kind=FaultKind.ERROR, api="vault", path=path, status=500))
    result = leaked(stand, leaked_key, "--yes")
    assert "billing-api could not be read, and may use it." in result.stdout
    assert result.returncode == 0, result.stderr
    assert not works(stand, leaked_key)
    assert works(stand, stand.value())


def test_the_key_is_disabled_even_while_vault_is_unavailable(stand: Stand) -> None:
    stand.call("run", "--once")
    leaked_key = stand.value()
    stand.write(vault=f"http://127.0.0.1:{closed_port()}")
    result = leaked(stand, leaked_key, "--yes")
    assert result.returncode == 3, result.stderr
    assert not works(stand, leaked_key)
    assert "billing-api may have no working key now." in result.stderr
    assert leaked(stand, leaked_key, "--yes").returncode == 0, "it is gone"
    stand.write()
    assert stand.call("run", "--once").exit_code == 0, "nobody has to type a command"
    assert works(stand, stand.value())
    assert stand.call("rollback", "billing-api").exit_code != 0
    assert not works(stand, leaked_key)


def test_the_key_is_disabled_even_if_no_replacement_can_be_created(
    stand: Stand,
) -> None:
    stand.call("run", "--once")
    leaked_key = stand.value()
    fault = Fault(kind=FaultKind.ERROR, api="openrouter", method="POST", status=400, count=None)
    stand.sandbox.faults.add(fault)
    result = leaked(stand, leaked_key, "--yes")
    assert result.returncode == 3, result.stderr
    assert "billing-api may have no working key now" in result.stderr
    assert not works(stand, leaked_key)


@pytest.mark.slow
def test_other_targets_get_a_new_key_even_if_one_secret_cannot_be_written(
    stand: Stand,
) -> None:
    names = ("billing-api", "chat", "search")
    stand.write(names)
    stand.call("run", "--once")
    leaked_key = stand.value()
    stand.put(leaked_key, "chat")
    stand.put(leaked_key, "search")
    path = "*/data/apps/billing-api"
    for method in ("POST", "PUT"):
        fault = Fault(
            kind=FaultKind.ERROR, api="vault", method=method, path=path, status=403, count=None
        )
        stand.sandbox.faults.add(fault)
    report = json.loads(leaked(stand, leaked_key, "--yes", "--json").stdout)
    assert not works(stand, leaked_key)
    assert works(stand, stand.value("chat"))
    assert works(stand, stand.value("search"))
    assert set(report["replaced"]) == {"chat", "search"}
    assert report["without_key"] == ["billing-api"]


def test_a_key_at_a_targets_former_path_is_disabled_and_needs_attention(
    stand: Stand,
) -> None:
    stand.call("run", "--once")
    leaked_key = stand.value()
    stand.path.write_text(stand.path.read_text().replace("apps/billing-api", "apps/moved"))
    stand.call("run", "--once")
    result = leaked(stand, leaked_key, "--yes")
    assert not works(stand, leaked_key)
    assert works(stand, stand.value("moved"))
    assert "still works" not in result.stderr
    assert "Applications that read it at another path are now rejected" in result.stderr
    assert result.returncode == 3


def test_another_installations_key_stays_enabled_and_the_output_says_where_to_stop_it(
    stand: Stand,
) -> None:
    stand.call("run", "--once")
    leaked_key = stand.make_key(str(KeyMarker("prod", "f" * 16, "billing-api", "1" * 16)))
    result = leaked(stand, leaked_key, "--yes")
    assert result.returncode == 3
    assert "Another installation of rotator created it for billing-api." in result.stdout
    assert "Run `rotator leaked` where that installation runs" in result.stderr
    assert works(stand, leaked_key)


def test_rotators_own_management_key_must_be_replaced_in_the_console(stand: Stand) -> None:
    result = leaked(stand, stand.sandbox.management_key, "--yes")
    assert result.returncode == 3
    assert "It is rotator's own management key, from env STAND_MANAGEMENT_KEY." in result.stdout
    assert "Create a new management key at https://openrouter.ai" in result.stderr


def test_a_key_of_another_account_is_reported_as_out_of_reach(stand: Stand) -> None:
    with Sandbox(seed=8) as other:
        bearer = f"Bearer {other.management_key}"
        leaked_key = other.account.create_key(bearer, {"name": "x"})["key"]
    # Simulate one OpenRouter with both accounts: the key works, but is not in the listing.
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
    result = leaked(stand, leaked_key, "--yes")
    assert result.returncode == 3, result.stderr
    assert "recently deleted, or it belongs to another account or workspace." in result.stdout


@pytest.mark.parametrize("arranged", ["429", "500"])
def test_if_openrouter_is_unavailable_the_output_links_to_the_console(
    stand: Stand, arranged: str
) -> None:
    stand.call("run", "--once")
    state = stand.state()
    stand.sandbox.faults.add(
        Fault(kind=FaultKind.ERROR, api="openrouter", status=int(arranged), count=None)
    )
    result = leaked(stand, stand.value(), "--yes")
    assert result.returncode == 1
    assert "nothing was changed" in result.stderr
    assert "delete the key yourself at https://openrouter.ai/settings/keys" in result.stderr
    assert stand.state() == state


def test_without_a_configuration_a_management_key_is_enough(tmp_path: Path) -> None:
    with Sandbox() as sandbox:
        bearer = f"Bearer {sandbox.management_key}"

        def create_key(name: str) -> Any:
            return sandbox.account.create_key(bearer, {"name": name})["key"]

        def call(found: str) -> Ran:
            words = ("leaked", "--yes", "--base-url", sandbox.openrouter_url)
            return run(
                found, *words, folder=tmp_path, **{MANAGEMENT_KEY_ENV_VAR: sandbox.management_key}
            )

        def run_leaked(found: str) -> str:
            words = ("leaked", "--base-url", sandbox.openrouter_url)
            return run(
                found, *words, folder=tmp_path, **{MANAGEMENT_KEY_ENV_VAR: sandbox.management_key}
            ).stderr

        leaked_key, rotators = (
            create_key("notebook"),
            create_key(str(KeyMarker("prod", "f" * 16, "chat", "1" * 16))),
        )
        sandbox.account.spend(hashed(leaked_key), 13.5)
        assert "add --yes, the key will be deleted, and applications" in " ".join(
            run_leaked(leaked_key).split()
        )
        assert sandbox.account.works(hashed(leaked_key))
        result = call(leaked_key)
        assert result.returncode == 0, result.stderr
        assert not sandbox.account.works(hashed(leaked_key))
        events = [json.loads(line) for line in result.stdout.splitlines()]
        assert [event["event"] for event in events] == [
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
    ("text", "expected_message"),
    [
        ("", "the input is empty"),
        (" \n", "the input is empty"),
        ("hello", "the text has no OpenRouter key"),
        ("sk-or-v1-0e6...1c96", "no key that your management key can see matches this masked key"),
        ("a" * 64, "no key that your management key can see has this SHA-256"),
        (f"sk-or-v1-{'a' * 60}", "it seems to be truncated"),
    ],
)
def test_a_text_without_one_whole_key_is_rejected(
    stand: Stand, text: str, expected_message: str
) -> None:
    result = leaked(stand, text, "--yes")
    assert result.returncode == 2
    assert expected_message in " ".join(result.stderr.split())


@pytest.mark.parametrize(
    "shown",
    ["{0:.12}...{1}", "{0:.14} ... {1}", "{0:.12}\\u2026{1}", "{0:.12}********{1}", "{hash}"],
)
def test_a_masked_key_or_a_hash_identifies_the_key(stand: Stand, shown: str) -> None:
    stand.call("run", "--once")
    stand.make_key("notebook")
    leaked_key = stand.value()
    text = shown.format(leaked_key, leaked_key[-3:], hash=hashed(leaked_key).upper())
    result = leaked(stand, f'{{"raw": "{text}"}}', "--yes")
    assert result.returncode == 0, result.stderr
    assert "billing-api uses it." in result.stdout
    assert not works(stand, leaked_key)
    assert works(stand, stand.value())


def test_a_masked_key_that_matches_two_keys_is_rejected_as_ambiguous(stand: Stand) -> None:
    stand.call("run", "--once")
    keys = vars(stand.sandbox.account)["_keys"]
    first, other = stand.make_key("notebook"), stand.make_key("laptop")
    keys[hashed(other)].label = keys[hashed(first)].label
    result = leaked(stand, f"{first[:12]}...{first[-3:]}", "--yes")
    assert result.returncode == 2
    stderr = " ".join(result.stderr.split())
    assert f"{hashed(first)} (notebook)" in stderr
    assert f"{hashed(other)} (laptop)" in stderr
    assert works(stand, first)
    assert works(stand, other)
    assert leaked(stand, hashed(other), "--yes").returncode == 0
    assert [works(stand, key) for key in (first, other)] == [True, False]


def test_a_report_with_several_keys_stops_each(stand: Stand) -> None:
    stand.call("run", "--once")
    leaked_keys = [stand.value(), stand.make_key("notebook"), stand.make_key("laptop")]
    masked = f"{leaked_keys[2][:12]}...{leaked_keys[2][-3:]}"
    lost = f"sk-or-v1-{'a' * 60}"
    whole = [{"Raw": key, "Redacted": f"{key[:12]}...{key[-3:]}"} for key in leaked_keys[:2]]
    report = json.dumps([{"Raw": lost}, *whole, {"Redacted": masked}])
    result = leaked(stand, report, "--yes", "--json")
    assert result.returncode == 2, result.stderr
    assert "it seems to be truncated" in " ".join(result.stderr.split())
    reported_keys = json.loads(result.stdout)["keys"]
    assert [key["key"] for key in reported_keys] == list(map(hashed, leaked_keys))
    assert not any(works(stand, key) for key in leaked_keys)
    assert works(stand, stand.value())


@pytest.mark.slow
@pytest.mark.parametrize("known_to", ["the ledger", "the trail"])
@pytest.mark.usefixtures("fixed_date")
def test_each_key_in_an_alert_is_reported_with_its_owner_and_deletion_date(
    stand: Stand, known_to: str
) -> None:
    stand.write(("billing-api", "search"), policy=QUICK)
    stand.call("run", "--once")
    old = stand.value()
    stand.call("rotate", "billing-api")

    def is_deleted() -> bool:
        stand.call("run", "--once")
        return any(event["event"] == "key.delete" and event["result"] for event in stand.events())

    eventually(is_deleted, "the old key is deleted")
    if known_to == "the ledger":
        stand.write(("billing-api", "search"), audit=str(stand.folder / "new.jsonl"))
    else:
        stand.write(("search",))
    leaked_keys = {
        "deleted": old,
        "served": stand.value("search"),
        "never had": f"sk-or-v1-{'a' * 64}",
    }
    alerts = [{"number": index, "secret": key} for index, key in enumerate(leaked_keys.values())]
    result = leaked(stand, json.dumps(alerts))
    sections = dict(
        zip(leaked_keys, re.split("^Key ", result.stdout, flags=re.MULTILINE)[1:], strict=True)
    )
    for label, key in leaked_keys.items():
        assert sections[label].startswith(f"{key[:12]}...{key[-4:]}, {hashed(key)[:12]}")
    was = f"It was a key of billing-api, and rotator deleted it on {stand.times():%Y-%m-%d}."
    assert was in sections["deleted"]
    assert "The key works. search uses it." in sections["served"]
    assert "The account has no such key" in sections["never had"]
    assert was in leaked(stand, hashed(old)).stdout


def test_an_invalid_configuration_suggests_the_command_that_needs_none(stand: Stand) -> None:
    stand.path.write_text("[vault")
    result = leaked(stand, stand.make_key(), "--yes")
    assert result.returncode == 2
    assert "invalid TOML" in result.stderr.splitlines()[0]
    assert "`rotator leaked --key-file FILE` needs no configuration" in result.stderr


def test_a_key_passed_as_an_argument_is_rejected(stand: Stand) -> None:
    result = leaked(stand, "", f"sk-or-v1-{'a' * 64}")
    assert result.returncode == 2
    assert "do not pass the key as an argument" in result.stderr


def test_a_deleted_key_needs_no_action(stand: Stand) -> None:
    result = leaked(stand, f"sk-or-v1-{'a' * 64}", "--yes")
    assert result.returncode == 0, result.stderr
    assert "There is nothing left to revoke." in result.stdout
