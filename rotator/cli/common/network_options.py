"""The options ``--proxy`` and ``--ca-cert``, for commands that need no configuration."""

import os
from collections.abc import Callable
from functools import wraps
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import click

from rotator.config.parsers import parse_absolute_path
from rotator.network.tls import create_tls_context, describe_authorities_error
from rotator.network.urls import is_http_url
from rotator.secret import Secret
from rotator.services.common.standalone import NetworkOptions


def _parse_proxy(value: str) -> Secret:
    """Return the proxy's URL. An error does not quote the value, which may contain a password."""
    if not value:
        raise click.BadParameter("is empty: check for an unset variable in your script")
    url = value if "://" in value else f"http://{value}"  # as curl reads HTTPS_PROXY
    # With an unescaped / ? or # in a password, the user name would be taken for the host.
    if not (
        is_http_url(url)
        and url.isprintable()
        and " " not in url
        and url.rstrip("/").partition("://")[2] == urlsplit(url).netloc
    ):
        raise click.BadParameter(
            "must be the URL of an HTTP proxy, such as http://proxy.example.com:3128. Put a login "
            "before the host as USER:PASSWORD@, and percent-encode its special characters"
        )
    return Secret(url.rstrip("/"))


def _parse_ca_cert(value: str) -> Path:
    """Return the absolute path of usable certificates, so that a configuration can name it."""
    if not value:
        raise click.BadParameter("is empty: check for an unset variable in your script")
    try:
        path = parse_absolute_path(str(Path(os.path.expanduser(value)).absolute()))  # noqa: PTH111 - never raises
        if path.exists() and not (path.is_file() or path.is_dir()):
            raise click.BadParameter(f"{value}: must be a regular file or a directory")
        create_tls_context(path)
    except OSError as error:
        raise click.BadParameter(f"{value}: {describe_authorities_error(error)}") from None
    except ValueError as error:
        raise click.BadParameter(str(error)) from None
    return path


def network_options[T](command: Callable[..., T]) -> Callable[..., T]:
    """Add ``--proxy`` and ``--ca-cert`` to a command, which receives both as `network`."""

    @click.option(
        "--proxy",
        type=_parse_proxy,
        metavar="URL",
        help="Connect to OpenRouter through this HTTP proxy. HTTPS_PROXY is ignored.",
    )
    @click.option(
        "--ca-cert",
        type=_parse_ca_cert,
        metavar="FILE",
        help="Trust only the CA certificates in this PEM file for OpenRouter.",
    )
    @wraps(command)
    def wrapper(*args: Any, proxy: Secret | None, ca_cert: Path | None, **kwargs: Any) -> T:
        return command(*args, network=NetworkOptions(proxy, ca_cert), **kwargs)

    return wrapper


def format_network_options(network: NetworkOptions) -> tuple[str, ...]:
    """Return the options for a command to print. A URL with a login becomes a placeholder."""
    options: list[str] = []
    if network.proxy is not None:
        options += "--proxy", "PROXY_URL" if network.has_login else network.proxy.reveal()
    if network.ca_cert is not None:
        options += "--ca-cert", str(network.ca_cert)
    return tuple(options)
