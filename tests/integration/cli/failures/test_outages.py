"""A service that is down, sealed, denying access or behind a failing proxy is reported briefly."""

from collections.abc import Callable

import pytest

from rotator.sandbox.faults import Fault, FaultKind
from tests.support.network.obstacles import closed_port
from tests.support.stand import DUE, Stand, eventually

Arrange = Callable[[Stand], None]

HTML = "<html><body>Bad Gateway</body></html>"


def vault_down(stand: Stand) -> None:
    stand.write(vault=f"http://127.0.0.1:{closed_port()}")


def vault_sealed(stand: Stand) -> None:
    stand.sandbox.vault.sealed = True


def token_without_capabilities(stand: Stand) -> None:
    stand.environment["STAND_VAULT_TOKEN"] = stand.sandbox.vault.add_token(("default",))


def token_revoked(stand: Stand) -> None:
    stand.sandbox.vault.revoke(stand.sandbox.vault_token)


def failing_api(api: str, kind: FaultKind, status: int = 500) -> Arrange:
    """Return a setup function that makes every call to one API fail."""

    def arrange(stand: Stand) -> None:
        stand.sandbox.faults.add(Fault(kind=kind, api=api, status=status, count=None))

    arrange.__name__ = f"{api}_{kind}_{status}"
    return arrange


def openrouter_down(stand: Stand) -> None:
    stand.write(openrouter=f"http://127.0.0.1:{closed_port()}/api/v1")


VAULT_OUTAGES: list[tuple[Arrange, str]] = [
    (vault_down, "check the address"),
    (vault_sealed, "with `vault operator unseal`"),
    (token_without_capabilities, "permission denied; needs read on"),
    (token_revoked, "set STAND_VAULT_TOKEN to a valid token"),
    (failing_api("vault", FaultKind.RATE_LIMIT), "vault"),
    (failing_api("vault", FaultKind.HTML, 502), "vault"),
    (failing_api("vault", FaultKind.CUT), "vault"),
]

OPENROUTER_AWAY: list[Arrange] = [
    openrouter_down,
    failing_api("openrouter", FaultKind.ERROR, 403),
    failing_api("openrouter", FaultKind.ERROR, 500),
    failing_api("openrouter", FaultKind.RATE_LIMIT),
    failing_api("openrouter", FaultKind.HTML, 502),
    failing_api("openrouter", FaultKind.CUT),
]


def nonempty_lines(stderr: str) -> list[str]:
    return [line for line in stderr.splitlines() if line]


@pytest.mark.table
@pytest.mark.parametrize("words", ["status", "plan", "run --once", "rotate billing-api"])
@pytest.mark.parametrize(
    ("arrange", "cause"), VAULT_OUTAGES, ids=[arrange.__name__ for arrange, _ in VAULT_OUTAGES]
)
@pytest.mark.usefixtures("instant_sleep")
def test_an_unavailable_vault_is_reported_in_one_line_and_nothing_changes(
    stand: Stand, arrange: Arrange, cause: str, words: str
) -> None:
    before = stand.state()
    arrange(stand)
    result = stand.call("--log-level", "error", *words.split())
    assert result.exit_code == 1, result.output
    lines = nonempty_lines(result.stderr)
    assert len(lines) == 1, result.output
    assert lines[0].startswith("rotator: vault: ")
    assert cause in lines[0]
    assert "; " in lines[0], "it says what to do"
    assert "<html" not in result.output
    assert stand.state() == before


def test_without_vault_an_emergency_names_the_command_that_needs_none(stand: Stand) -> None:
    stand.call("run", "--once")
    stand.sandbox.vault.sealed = True
    result = stand.call("rotate", "billing-api", "--compromised")
    assert result.exit_code == 1
    assert "To revoke it anyway, run `rotator leaked`" in result.stderr
    (key,) = stand.document("keys")["keys"]
    assert stand.run("leaked", "--yes", given=key["hash"]).returncode == 3
    assert not stand.sandbox.account.works(key["hash"])


@pytest.mark.parametrize("arrange", OPENROUTER_AWAY, ids=lambda outage: outage.__name__)
@pytest.mark.usefixtures("instant_sleep")
def test_an_unavailable_openrouter_leaves_the_served_key_unchanged(
    stand: Stand, arrange: Arrange
) -> None:
    assert stand.call("run", "--once").exit_code == 0
    stand.write(policy=DUE)
    eventually(lambda: '"due"' in stand.call("status", "--json").stdout, "the target is due")
    served, keys = stand.served(), stand.issued()
    arrange(stand)
    if arrange is openrouter_down:
        stand.write(policy=DUE, openrouter=f"http://127.0.0.1:{closed_port()}/api/v1")
    for command in ("status", "plan"):
        shown = stand.call(command)
        assert shown.exit_code in (1, 3)
        assert shown.stdout.startswith(("OpenRouter ", "Failed to check with OpenRouter "))
    once = stand.call("run", "--once")
    assert once.exit_code in (1, 3)
    assert stand.served() == served
    assert stand.issued() == keys


def test_control_characters_in_a_proxys_error_page_are_not_printed(stand: Stand) -> None:
    page = "<html>\x1b[2J\x1b]0;owned\x07 [red]markup[/red]</html>"
    stand.sandbox.faults.add(
        Fault(kind=FaultKind.ERROR, api="vault", status=502, count=None, body=page)
    )
    result = stand.call("status")
    assert result.exit_code == 1
    assert "\x1b" not in result.output
    assert "\x07" not in result.output


@pytest.mark.parametrize(
    ("status", "body", "expected_message"),
    [
        (400, "Client sent an HTTP request to an HTTPS server.\n", "the server expects https://"),
        (500, '{"errors": ["internal error"]}', "see Vault's own log"),
    ],
)
def test_a_failed_run_names_the_cause_and_says_that_applications_keep_their_keys(
    stand: Stand, status: int, body: str, expected_message: str
) -> None:
    fault = Fault(kind=FaultKind.ERROR, api="vault", status=status, body=body, count=None)
    stand.sandbox.faults.add(fault)
    result = stand.call("run", "--once")
    assert result.exit_code == 1
    assert expected_message in result.stderr
    assert "applications keep their keys" in result.stderr
