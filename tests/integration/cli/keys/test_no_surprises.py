"""A limit stops no key by surprise: previews, typed amounts, exceptions and revocations."""

import hashlib
import os
import shlex
from datetime import timedelta

import pytest

from rotator.adapters.notify import Notifier
from rotator.core.formatting import quote_untrusted
from rotator.sandbox.faults import Fault, FaultKind
from tests.support.scenarios.unmanaged import make_key

pytestmark = pytest.mark.usefixtures("fixed_date", "advance_clock")

DISABLING = ("--default", "50/day", "--over-limit", "disable")


def limit(stand, *words, code=0):
    result = stand.call("keys", "limit", *words, "--yes")
    assert result.exit_code == code, result.output
    return result.output


def limits(stand):
    return {key: (data["limit"], data["limit_reset"]) for key, data in stand.issued().items()}


def run(stand, **later):
    stand.times.shift += timedelta(**later)
    assert stand.call("run", "--once").exit_code == 0


def test_a_preview_names_the_key_whose_usual_spending_will_reach_the_limit(stand):
    shop, idle = make_key(stand, "webshop"), make_key(stand, "sandpit")
    stand.sandbox.account.spend(idle, 0.1)
    for _ in range(17):
        stand.sandbox.account.spend(shop, 30)
        stand.times.shift += timedelta(days=1)
    expected = "usually spends $30 a day, and would reach $50/month around 3 January"
    output = limit(stand, "--default", "50/month")
    assert f'{shop[:12]} "webshop" {expected}' in output
    assert "keys limit HASH AMOUNT/month`" in output
    assert output.count("usually spends") == 1
    assert expected in limit(stand, "webshop", "50/month")
    assert "usually" not in limit(stand, "webshop", "1000/month")


def test_a_preview_does_not_warn_about_a_key_that_has_been_idle_since_a_burst(stand):
    burst = make_key(stand, "migration")
    stand.sandbox.account.spend(burst, 400)
    stand.times.shift += timedelta(days=12)
    assert "usually spends" not in limit(stand, "--default", "50/week")


@pytest.mark.table
@pytest.mark.parametrize(
    ("typed", "expected"),
    [
        ("$50/month", (50, "monthly")),
        ("50 USD", (50, None)),
        ("US$ 1,250.50 / week", (1250.5, "weekly")),
        ("12,50/day", (12.5, "daily")),
        ("$5 lifetime", (5, None)),
        ("1e2", (100, None)),
        ("1_000", (1000, None)),
        ("0.125", (0.125, None)),
    ],
)
def test_an_amount_is_read_as_people_type_it(stand, typed, expected):
    key = make_key(stand, "app", limit=1)
    assert "is read as" not in limit(stand, "app", typed)
    assert limits(stand)[key] == expected


@pytest.mark.parametrize("left", ["00", "000/month", "/month", ",500/month", "1,000", "$1.000"])
@pytest.mark.parametrize(
    "words", ["keys limit app", "keys limit --default", "add --name x --limit"]
)
def test_what_a_shell_leaves_and_what_is_ambiguous_is_refused(stand, words, left):
    key = make_key(stand, "app")
    result = stand.call(*words.split(), left, "--yes")
    assert result.exit_code == 2
    assert ("can mean 1 or 1000" if "1" in left else "shell") in " ".join(result.stderr.split())
    assert limits(stand)[key] == (None, None)


@pytest.mark.parametrize(
    ("typed", "amount", "doubt"),
    [("0/month", 0, "shell"), ("05/month", 5, "shell"), ("1.000/month", 1, "write 1000")],
)
@pytest.mark.parametrize(
    ("before", "subject"),
    [
        ("app none", "app"),
        ("app 7.5/week", "app"),
        ("app none", "--default"),
        ("--default 9/never", "--default"),
        ("--over-limit disable --except other", "--default"),
    ],
)
def test_a_doubtful_amount_is_explained_first_and_the_last_line_undoes_it(
    stand, before, subject, typed, amount, doubt
):
    key = make_key(stand, "app")
    make_key(stand, "other")
    limit(stand, *before.split())
    original = limits(stand), stand.config().key_rule
    first, *_, last = limit(stand, subject, typed).splitlines()
    assert f"is read as ${amount}." in first
    assert doubt in first
    assert limits(stand)[key] == (amount, "monthly")
    limit(stand, *shlex.split(last.partition(f"rotator --config {stand.path} keys limit ")[2]))
    assert (limits(stand), stand.config().key_rule) == original


def test_an_exception_by_name_follows_the_name_and_a_hash_covers_one_key(stand):
    stand.write(())
    old, twin, pinned = (make_key(stand, name) for name in ("checkout", "checkout", "pinned"))
    output = limit(stand, *DISABLING, "--except", "checkout", "--except", pinned[:12])
    assert 'Every key named "checkout" is left out, including future keys' in output
    assert f"Only the key {pinned[:12]} is left out" in output
    new, replacement = make_key(stand, "checkout"), make_key(stand, "pinned")
    run(stand)
    assert [limits(stand)[key][0] for key in (old, twin, new, pinned)] == [None] * 4
    assert limits(stand)[replacement][0] == 50

    assert '"checkout", ' in limit(stand, "--remove-exception", "chekout", code=2)
    limit(stand, "--remove-exception", "checkout", "--remove-exception", "pinned")
    assert {amount for amount, _ in limits(stand).values()} == {50}
    assert stand.path.read_text().endswith('over_limit = "disable"\n')


def test_an_exception_by_name_survives_a_rename(stand):
    stand.write(())
    key = make_key(stand, "batch")
    assert "Only the key" not in limit(stand, *DISABLING, "--except", "batch")
    bearer = f"Bearer {stand.sandbox.management_key}"
    stand.sandbox.account.update_key(bearer, key, {"name": "batch-old"})
    limit(stand, *DISABLING, "--except", "batch")
    output = limit(stand, "--remove-exception", "batch")
    assert f'Remaining exceptions: {key[:12]} "batch-old".' in output
    assert limits(stand)[key] == (None, None)
    assert "Remaining exceptions: none." in limit(stand, "--remove-exception", "batch-old")
    assert limits(stand)[key] == (50, "daily")


def test_check_has_a_note_about_the_exceptions_that_match_no_key(stand):
    hashes = [make_key(stand, "Prod API"), "a" * 64]
    rule = f'limit = 5\nexceptions = {hashes}\nexception_names = ["prod api", "Prod API"]'
    stand.write((), more=f"[unmanaged_keys]\n{rule}\n")
    note = 'note  unmanaged keys: these exceptions match no key: "prod api", aaaaaaaaaaaa\n'
    assert note in stand.call("check").stdout


def test_the_exception_of_a_deleted_key_can_be_taken_back(stand):
    keys = [make_key(stand, name) for name in ("gone", "stays")]
    limit(stand, *DISABLING, "--except", keys[0], "--except", keys[1])
    stand.sandbox.account.set_deleted(keys[0])
    limit(stand, "--remove-exception", keys[0][:12])
    assert stand.config().key_rule.exceptions == {keys[1]}
    limit(stand, "--remove-exception", "", code=2)  # as from a script with an unset variable
    assert stand.config().key_rule.exceptions == {keys[1]}


def test_an_exception_that_is_written_into_the_file_applies_in_the_next_run(stand):
    key = make_key(stand, "checkout")
    stand.sandbox.account.spend(key, 60)
    limit(stand, *DISABLING)
    stand.times.shift += timedelta(minutes=5)
    stand.path.write_text(f'{stand.path.read_text()}exception_names = ["checkout"]\n')
    os.utime(stand.path, (stand.times().timestamp(),) * 2)
    run(stand, minutes=1)
    assert (stand.issued()[key]["disabled"], limits(stand)[key][0]) == (False, None)


def test_the_alert_names_the_remedies_and_the_enabling_is_notified(stand, monkeypatch):
    sent = []
    monkeypatch.setattr(Notifier, "send", lambda _, __, text, **___: sent.append(text))
    stand.environment["DESTINATION"] = "json://127.0.0.1:9/"
    stand.write((), more='[notify]\nto = [{ env = "DESTINATION" }]\n')
    key = make_key(stand, "prototype", limit=5, limit_reset="daily")
    limit(stand, "--over-limit", "disable")
    stand.sandbox.account.spend(key, 5)
    for days in (0, 1, 1):
        run(stand, days=days)
    disabled, enabled = sent
    for remedy in (
        f"keys limit {key[:12]} AMOUNT/day`",
        f"keys disable {key[:12]}",
        "has leaked, delete",
    ):
        assert remedy in disabled
    assert f'1 unmanaged key was enabled again: {key[:12]} "prototype"' in enabled


def disabled_elsewhere(stand, spent=50, **settings):
    """Return the value and the hash of a key that a rule with another store may have disabled."""
    stand.call("run", "--once")
    bearer = f"Bearer {stand.sandbox.management_key}"
    value = stand.sandbox.account.create_key(bearer, {"name": "intern", **settings})["key"]
    key = hashlib.sha256(value.encode()).hexdigest()
    stand.sandbox.account.spend(key, spent)
    stand.sandbox.account.set_disabled(key, disabled=True)
    stand.times.shift += timedelta(hours=1)
    return value, key


@pytest.mark.parametrize(
    ("text", "words", "code", "is_deleted"),
    [
        ("{value}", "--yes", 0, True),
        ("{key}\n", "--yes", 0, True),
        ("{value}", "", 3, False),
        ("request by {key} failed", "--yes", 0, False),
        ("{other} {key}", "--yes --include-hashes", 0, False),
        ("{label}\n", "--yes", 0, True),
        ("request by {label} failed", "--yes", 0, False),
        ("{other} {label}", "--yes", 0, False),
    ],
    ids=[
        "key",
        "hash",
        "not confirmed",
        "log",
        "hash beside a key",
        "label",
        "label in a log",
        "label beside a key",
    ],
)
@pytest.mark.usefixtures("instant_sleep")
def test_leaked_deletes_a_reported_key_that_another_store_s_rule_may_enable(
    stand, monkeypatch, text, words, code, is_deleted
):
    value, key = disabled_elsewhere(stand, limit=50, limit_reset="monthly")
    other = stand.make_key()
    text = text.format(value=value, key=key, other=other, label=f"{value[:12]}...{value[-3:]}")
    monkeypatch.setattr("rotator.cli.commands.leaked.command.read_input", text.encode)
    result = stand.call("leaked", *words.split())
    assert (result.exit_code, stand.issued()[key]["deleted"]) == (code, is_deleted), result.output
    expected = f"Deleted the leaked key {key[:12]}" if is_deleted else "until its limit resets"
    assert expected in result.output
    assert not stand.issued()[hashlib.sha256(other.encode()).hexdigest()]["deleted"]


def test_leaked_deletes_a_disabled_key_that_this_store_s_rule_has_only_capped(stand, monkeypatch):
    value, key = disabled_elsewhere(stand)
    stand.sandbox.account.set_disabled(key, disabled=False)
    limit(stand, "--default", "50/month")
    stand.sandbox.account.set_disabled(key, disabled=True)
    stand.times.shift += timedelta(hours=1)
    monkeypatch.setattr("rotator.cli.commands.leaked.command.read_input", value.encode)
    assert stand.call("leaked", "--yes").exit_code == 0
    assert stand.issued()[key]["deleted"]


@pytest.mark.parametrize("case", ["no limit", "working", "recorded", "in doubt", "of a target"])
@pytest.mark.usefixtures("instant_sleep")
def test_leaked_deletes_no_other_key(stand, monkeypatch, case):
    value, key = disabled_elsewhere(stand, limit=None if case == "no limit" else 50)
    if case != "no limit":
        stand.sandbox.account.set_disabled(key, disabled=False)
    if case == "recorded":
        limit(stand, "--over-limit", "disable")
    if case == "in doubt":
        stand.sandbox.account.set_disabled(key, disabled=True)
        stand.sandbox.vault.write(f"rotator/spend/unmanaged-{key[0]}", {key: "junk"})
    if case == "of a target":
        stand.put(value)
        run(stand)
        stand.sandbox.account.set_disabled(key, disabled=True)
    monkeypatch.setattr("rotator.cli.commands.leaked.command.read_input", value.encode)
    assert stand.call("leaked", "--yes").exit_code == 0
    assert (stand.issued()[key]["disabled"], stand.issued()[key]["deleted"]) == (True, False)


@pytest.mark.parametrize(
    ("yesterday", "today", "is_deleted"),
    [(0, 0, False), (49, 0, False), (50, 3, False), (50, 0, True)],
)
def test_leaked_suspects_a_rule_only_if_the_spending_fits(
    stand, monkeypatch, yesterday, today, is_deleted
):
    value, key = disabled_elsewhere(stand, yesterday, limit=50, limit_reset="daily")
    stand.times.shift += timedelta(days=1)
    stand.sandbox.account.spend(key, today)
    monkeypatch.setattr("rotator.cli.commands.leaked.command.read_input", value.encode)
    assert stand.call("leaked").exit_code == (3 if is_deleted else 0)
    result = stand.call("leaked", "--yes")
    assert (result.exit_code, stand.issued()[key]["deleted"]) == (0, is_deleted)
    assert ("is only disabled" in result.stderr) is not is_deleted


@pytest.mark.usefixtures("instant_sleep")
def test_leaked_deletes_no_key_that_an_unreadable_target_may_have(stand, monkeypatch):
    value, key = disabled_elsewhere(stand, limit=50)
    stand.sandbox.faults.add(
        Fault(kind=FaultKind.ERROR, api="vault", path="*billing-api", status=403, count=None)
    )
    monkeypatch.setattr("rotator.cli.commands.leaked.command.read_input", value.encode)
    result = stand.call("leaked", "--yes")
    assert not stand.issued()[key]["deleted"], result.output


@pytest.mark.usefixtures("instant_sleep")
def test_leaked_suspects_no_rule_for_a_target_s_key(stand, monkeypatch):
    value, key = disabled_elsewhere(stand, limit=50)
    stand.put(value)
    stand.call("run", "--once")
    text = f"{stand.make_key()} {key}"
    monkeypatch.setattr("rotator.cli.commands.leaked.command.read_input", text.encode)
    output = stand.call("leaked", "--yes").output
    assert "billing-api" in output
    assert "another installation" not in output


@pytest.mark.parametrize("amount", [50, None])
def test_keys_disable_warns_about_a_key_that_another_store_s_rule_may_enable(stand, amount):
    _, key = disabled_elsewhere(stand, limit=amount)
    result = stand.call("keys", "disable", key)
    assert (result.exit_code, "may work again" in result.stderr) == (0, bool(amount))


def test_a_key_that_is_pasted_as_a_name_is_masked_but_still_matches(stand):
    name = "sk-or-v1-" + "0123456789abcdef" * 4
    key = make_key(stand, name)
    outputs = [stand.call("keys", *words).output for words in ((), ("--csv",), ("--json",))]
    for output in (*outputs, limit(stand, name, "5/never"), quote_untrusted(f"{'x' * 38} {name}")):
        assert "sk-or-***" in output
        assert "0123456789" not in output
    assert limits(stand)[key] == (5, None)
