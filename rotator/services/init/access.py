"""Collects the addresses and credentials for ``init`` from the environment or from prompts."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from rotator.adapters.clock import SystemClock
from rotator.adapters.openrouter import OpenRouterSettings
from rotator.adapters.vault import VaultClient, VaultSettings
from rotator.adapters.vault.login import TokenLogin
from rotator.config import SecretSource
from rotator.config.parsers import strip_quotes
from rotator.core.keys.model import MANAGEMENT_KEYS_URL, IssuedKey
from rotator.errors import ConfigurationError
from rotator.secret import Secret
from rotator.services.account_keys import fetch_keys_by_hash
from rotator.services.errors import InvalidRequestError
from rotator.services.init.callbacks import InitPrompts
from rotator.services.init.files import save_management_key, save_private_file
from rotator.services.init.vault_environment import (
    EnvironmentVariable,
    VaultEnvironment,
    validate_vault_address,
)
from rotator.services.standalone import NO_NETWORK_OPTIONS, NetworkOptions, StandaloneAccess
from rotator.wiring.vault_login import rejected_token_advice


@dataclass(frozen=True, slots=True)
class OpenRouterAccess:
    """The operator's own access to OpenRouter.

    Attributes:
        key_was_prompted: whether the operator entered the management key at a prompt, so that its
            source does not have it yet.
    """

    openrouter: StandaloneAccess
    key_was_prompted: bool

    @property
    def custom_base_url(self) -> str | None:
        """The value for `openrouter.base_url`, or None if it is the default."""
        url = self.openrouter.base_url
        return url if url != OpenRouterSettings().base_url else None

    def save_key(self, report: Callable[[str], None]) -> SecretSource:
        """Return the reference for the configuration, after saving a prompted key in a file.

        A key from the environment is not saved: the reference names its variable, and `report` is
        not called.
        """
        if not self.key_was_prompted:
            return self.openrouter.source
        file = save_management_key(self.openrouter.management_key)
        report(f"The management key is in {file}, which only you can read.")
        return SecretSource(file=file)


def save_proxy(network: NetworkOptions, report: Callable[[str], None]) -> str | SecretSource | None:
    """Return the value for `openrouter.proxy`, after saving a URL with a password in a file."""
    if network.proxy is None:
        return None
    if not network.has_login:
        return network.proxy.reveal()
    file = save_private_file("proxy", network.proxy)
    report(f"The proxy's URL and password are in {file}, which only you can read.")
    return SecretSource(file=file)


@dataclass(frozen=True, slots=True)
class InitAccess(OpenRouterAccess):
    """The operator's own access to OpenRouter and Vault.

    Attributes:
        vault_proxy: the value for `vault.proxy`, or None.
        token_source: where the generated configuration reads the Vault token.
        token_was_prompted: whether the operator entered the token at a prompt.
        reword_error: replaces the names of settings in an error with the names of variables.
    """

    vault: VaultSettings
    vault_proxy: str | SecretSource | None
    token: Secret
    token_source: SecretSource
    token_was_prompted: bool
    reword_error: Callable[[str], str]


def has_vault_address(environ: Mapping[str, str]) -> bool:
    """Return whether the environment names a Vault server."""
    return VaultEnvironment(_clean_variables(environ)).find_address() is not None


def resolve_openrouter_access(
    environ: Mapping[str, str],
    *,
    base_url: str,
    key_variable: str,
    prompts: InitPrompts | None,
    network: NetworkOptions = NO_NETWORK_OPTIONS,
) -> OpenRouterAccess:
    """Return OpenRouter access, with the management key from the environment or a prompt.

    This is `resolve_access` for the embedded store, which needs no other credential. Raises
    `InvalidRequestError` if the key is missing and `prompts` is None.
    """
    key = given = _clean_variables(environ).get(key_variable, "")
    if not given:
        if prompts is None:
            raise InvalidRequestError(
                f"set {key_variable} to a management key from {MANAGEMENT_KEYS_URL}"
            )
        key = prompts.ask_management_key()
    return OpenRouterAccess(
        _build_standalone_access(base_url, key, key_variable, network), not given
    )


def resolve_access(
    environ: Mapping[str, str],
    *,
    base_url: str,
    key_variable: str,
    prompts: InitPrompts | None,
    warn: Callable[[str], None],
    network: NetworkOptions = NO_NETWORK_OPTIONS,
) -> InitAccess:
    """Return the addresses and credentials from the environment, prompting for missing ones.

    Args:
        key_variable: the name of the variable that has the management key.
        prompts: None if the operator cannot be asked.

    Raises:
        InvalidRequestError: a value is invalid, or is missing and the operator cannot be asked.
    """
    variables = _clean_variables(environ)
    environment = VaultEnvironment(variables)
    for warning in environment.list_warnings():
        warn(warning)
    address = environment.find_address() or EnvironmentVariable("VAULT_ADDR", "")
    token_source, token = environment.find_token()
    key, token_variable = variables.get(key_variable, ""), f"{environment.prefix}_TOKEN"
    required = {address.name: address.value, token_variable: token, key_variable: key}
    missing = [name for name, value in required.items() if not value]
    token_hint = f"`{environment.command} print token` prints your token"
    if missing and prompts is None:
        hint = "" if token else f"; {token_hint}"
        if not address.value:
            hint += ". Without Vault, run `rotator init --store DIR [FILE...]` with your .env files"
        raise InvalidRequestError(f"set {', '.join(missing)}{hint}")
    if prompts is not None and not address.value:
        address = EnvironmentVariable(address.name, prompts.ask_vault_address().strip())
    url = validate_vault_address(address)  # fail before the operator enters any secret
    if prompts is not None:
        token = token or prompts.ask_vault_token(token_hint)
        key = key or prompts.ask_management_key()
    return InitAccess(
        vault=environment.build_settings(url),
        vault_proxy=environment.build_proxy_setting(url),
        openrouter=_build_standalone_access(base_url, key, key_variable, network),
        token=Secret(token.strip()),
        token_source=token_source,
        key_was_prompted=key_variable in missing,
        token_was_prompted=token_variable in missing,
        reword_error=environment.reword_error,
    )


def _clean_variables(environ: Mapping[str, str]) -> dict[str, str]:
    """Return all variables, with surrounding whitespace and quotes removed from their values."""
    return {name: strip_quotes(value.strip()) for name, value in environ.items()}


def _build_standalone_access(
    base_url: str, key: str, key_variable: str, network: NetworkOptions
) -> StandaloneAccess:
    return StandaloneAccess(
        base_url, Secret(key.strip()).extract_key(), SecretSource(env=key_variable), network
    )


def open_vault(access: InitAccess) -> VaultClient:
    """Return a Vault client with the operator's token. Nothing is sent yet."""
    login = TokenLogin(lambda: access.token, advice=rejected_token_advice(access.token_source))
    try:
        return VaultClient(access.vault, login, SystemClock())
    except ConfigurationError as error:
        raise ConfigurationError(tuple(map(access.reword_error, error.problems))) from None


def fetch_account_keys(
    access: OpenRouterAccess, warn: Callable[[str], None]
) -> dict[str, IssuedKey]:
    """Return the account's keys by hash.

    Raises:
        ServiceError: OpenRouter is unreachable, or rejects the management key.
    """
    with access.openrouter.open_issuer() as issuer:
        return fetch_keys_by_hash(issuer, warn)
