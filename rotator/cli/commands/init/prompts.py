"""What ``init`` needs to know: from the environment, or typed."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from contextlib import closing
from dataclasses import dataclass

import click

from rotator.adapters.clock import SystemClock
from rotator.adapters.vault import VaultClient, VaultSettings
from rotator.adapters.vault.login import TokenLogin
from rotator.cli.commands.init.vault_environment import Variable, VaultEnvironment, usable_address
from rotator.cli.common.standalone import VARIABLE, explained
from rotator.cli.output import warn
from rotator.config import SecretSource
from rotator.config.parsers import without_quotes
from rotator.core.keys.model import IssuedKey
from rotator.errors import ConfigurationError
from rotator.secret import Secret
from rotator.services.account_keys import list_account_keys
from rotator.wiring.credentials import token_advice
from rotator.wiring.standalone import issuer_with


@dataclass(frozen=True, slots=True)
class Access:
    """What somebody gave us: by the environment, or typed.

    Attributes:
        reword: replaces the names of settings in an error with the names of variables.
        proxy: the value for `vault.proxy`, or None.
    """

    reword: Callable[[str], str]
    vault: VaultSettings
    proxy: str | SecretSource | None
    token: Secret
    token_from: SecretSource
    management_key: Secret
    typed_token: bool
    typed_key: bool


def access_given(*, ask: bool) -> Access:
    """Return what the environment has, and ask for the rest."""
    given = {name: without_quotes(each.strip()) for name, each in os.environ.items()}
    environment = VaultEnvironment(given)
    for warning in environment.warnings():
        warn(warning)
    address = environment.address() or Variable("VAULT_ADDR", "")
    source, token = environment.token()
    key, token_name = given.get(VARIABLE, ""), f"{environment.prefix}_TOKEN"
    values = {address.name: address.value, token_name: token, VARIABLE: key}
    missing = [name for name, value in values.items() if not value]
    print_token = f"`{environment.command} print token` prints yours"
    if missing and not ask:
        raise click.UsageError(f"set {', '.join(missing)}{f'; {print_token}' * (not token)}")
    if not address.value:
        typed = click.prompt("Vault's address", default="https://127.0.0.1:8200", err=True)
        address = Variable(address.name, typed.strip())
    url = usable_address(address)
    if not token:
        token = click.prompt(
            f"Your Vault token ({print_token}; not shown)", hide_input=True, err=True
        )
    if not key:
        where = "Settings, Management keys"
        told = f"The management key of your OpenRouter account ({where}; not shown)"
        key = click.prompt(told, hide_input=True, err=True)
    return Access(
        environment.reword,
        environment.settings(url),
        environment.proxy(url),
        Secret(token.strip()),
        source,
        Secret(key.strip()).key(),
        typed_token=token_name in missing,
        typed_key=VARIABLE in missing,
    )


def open_vault(access: Access) -> VaultClient:
    login = TokenLogin(lambda: access.token, advice=token_advice(access.token_from))
    try:
        return VaultClient(access.vault, login, SystemClock())
    except ConfigurationError as error:
        raise ConfigurationError(tuple(map(access.reword, error.problems))) from None


def account_keys(access: Access, base_url: str) -> Mapping[str, IssuedKey]:
    """Return the account's keys by their hash, or end the command."""
    with closing(issuer_with(access.management_key, base_url)) as issuer, explained():
        return {key.hash: key for key, _ in list_account_keys(issuer, warn)}
