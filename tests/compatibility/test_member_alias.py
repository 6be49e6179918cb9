"""`rotator member`, the released name of `rotator customer`, still works."""

from __future__ import annotations

import click

from rotator.cli.app import cli
from tests.support.command_line import run_cli as run
from tests.support.scenarios.customers import GROUP
from tests.support.stand import Stand


def test_member_is_the_same_command_as_customer():
    context = click.Context(cli)
    customer = cli.get_command(context, "customer")
    assert customer is not None
    assert cli.get_command(context, "member") is customer


def test_customer_and_member_give_the_same_json_and_audit_mode(stand: Stand):
    stand.write([], more=GROUP)
    for command in ("customer", "member"):
        assert stand.call(command, "add", f"by-{command}").exit_code == 0
    starts = [event for event in stand.events() if event["event"] == "process.start"]
    assert [event["mode"] for event in starts] == ["member", "member"]
    assert stand.document("customer", "list") == stand.document("member", "list")


def test_help_accepts_member():
    result = run("help", "member", "add")
    assert (result.exit_code, result.output) == (0, run("customer", "add", "--help").output)


def test_a_usage_error_of_member_recommends_customer():
    result = run("member", "remove", "acme")
    assert result.exit_code == 2
    assert "`rotator customer end NAME`" in result.stderr
