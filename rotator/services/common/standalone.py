"""Access to OpenRouter with only a management key: no configuration, no Vault, no audit file."""

from contextlib import closing
from copy import replace
from pathlib import Path

from rotator.adapters.openrouter import OpenRouterIssuer, OpenRouterSettings
from rotator.config import Config, SecretSource
from rotator.secret import Secret
from rotator.structs import Frozen
from rotator.wiring.standalone import build_standalone_settings, create_standalone_issuer


class NetworkOptions(Frozen):
    """The proxy and the certificate authorities that the command line gives for OpenRouter.

    Attributes:
        proxy: the proxy's URL, which may contain a password.
        ca_cert: the absolute path of the only certificate authorities to trust.
    """

    proxy: Secret | None = None
    ca_cert: Path | None = None

    @property
    def has_login(self) -> bool:
        """Whether the proxy's URL has credentials, so that it must not be printed."""
        return self.proxy is not None and "@" in self.proxy.reveal()

    def override(self, config: Config) -> Config:
        """Return the configuration for one command, in which the given options take precedence."""
        given = {"proxy": self.proxy and self.proxy.reveal(), "ca_cert": self.ca_cert}
        changes = {name: value for name, value in given.items() if value is not None}
        return replace(config, openrouter=config.openrouter.model_copy(update=changes))


NO_NETWORK_OPTIONS = NetworkOptions()


class StandaloneAccess(Frozen):
    """Takes the place of a configuration in the services that can work without one.

    Attributes:
        source: the file or environment variable from which the management key was read.
    """

    base_url: str
    management_key: Secret
    source: SecretSource
    network: NetworkOptions = NO_NETWORK_OPTIONS

    @property
    def settings(self) -> OpenRouterSettings:
        """The connection settings for OpenRouter."""
        return build_standalone_settings(self.base_url, self.network.proxy, self.network.ca_cert)

    def open_issuer(self) -> closing[OpenRouterIssuer]:
        """Return a context manager for an OpenRouter client that uses this management key."""
        return closing(
            create_standalone_issuer(
                self.management_key, self.base_url, self.network.proxy, self.network.ca_cert
            )
        )
