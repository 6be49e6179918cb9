"""The operator's own access to OpenRouter, and how a configuration refers to it."""

from collections.abc import Callable, Mapping
from copy import replace
from pathlib import Path

from rotator.adapters.openrouter import OpenRouterSettings
from rotator.config import SecretSource
from rotator.config.generator import InitialConfig, InitialVault
from rotator.config.parsers import strip_quotes
from rotator.core.keys.model import MANAGEMENT_KEYS_URL
from rotator.secret import Secret
from rotator.services.common.errors import InvalidRequestError
from rotator.services.common.standalone import NO_NETWORK_OPTIONS, NetworkOptions, StandaloneAccess
from rotator.services.setup.files import MANAGEMENT_KEY_FILE, choose_audit_path, save_private_file
from rotator.structs import Frozen


class OpenRouterAccess(Frozen):
    """The operator's own access to OpenRouter.

    Attributes:
        key_was_prompted: whether the operator entered the management key at a prompt, so that its
            source does not have it yet.
    """

    openrouter: StandaloneAccess
    key_was_prompted: bool

    def build_initial_config(
        self, file: Path, store: InitialVault | Path, instance: str
    ) -> InitialConfig:
        """Return a new configuration's settings, without targets. Call `save_credentials` next."""
        url = self.openrouter.base_url
        return InitialConfig(
            instance=instance,
            management_key=self.openrouter.source,
            store=store,
            audit=choose_audit_path(file, store if isinstance(store, Path) else file.parent),
            targets=(),
            base_url=url if url != OpenRouterSettings().base_url else None,
            ca_cert=self.openrouter.network.ca_cert,
        )

    def save_credentials(
        self, initial: InitialConfig, report: Callable[[str], None]
    ) -> InitialConfig:
        """Save a prompted key and a proxy's password in files, and return settings that use them.

        A key from the environment is not saved: the settings name its variable.
        """
        if self.key_was_prompted:
            file = save_private_file(MANAGEMENT_KEY_FILE, self.openrouter.management_key)
            report(f"The management key is in {file}, which only you can read.")
            initial = replace(initial, management_key=SecretSource(file=file))
        return replace(initial, proxy=save_proxy(self.openrouter.network, report))


def save_proxy(network: NetworkOptions, report: Callable[[str], None]) -> str | SecretSource | None:
    """Return the value for `openrouter.proxy`, after saving a URL with a password in a file."""
    if network.proxy is None:
        return None
    if not network.has_login:
        return network.proxy.reveal()
    file = save_private_file("proxy", network.proxy)
    report(f"The proxy's URL and password are in {file}, which only you can read.")
    return SecretSource(file=file)


def resolve_openrouter_access(
    environ: Mapping[str, str],
    *,
    base_url: str,
    key_variable: str,
    ask_key: Callable[[], str] | None,
    network: NetworkOptions = NO_NETWORK_OPTIONS,
) -> OpenRouterAccess:
    """Return OpenRouter access, with the management key from the environment or a prompt.

    Raises `InvalidRequestError` if the key is missing and `ask_key` is None.
    """
    key = given = clean_variables(environ).get(key_variable, "")
    if not given:
        if ask_key is None:
            raise InvalidRequestError(
                f"set {key_variable} to a management key from {MANAGEMENT_KEYS_URL}"
            )
        key = ask_key()
    management_key = Secret(key.strip()).extract_key()
    access = StandaloneAccess(base_url, management_key, SecretSource(env=key_variable), network)
    return OpenRouterAccess(access, key_was_prompted=not given)


def clean_variables(environ: Mapping[str, str]) -> dict[str, str]:
    """Return all variables, with surrounding whitespace and quotes removed from their values."""
    return {name: strip_quotes(value.strip()) for name, value in environ.items()}
