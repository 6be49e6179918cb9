"""Validates and splits HTTP URLs."""

import ipaddress
from urllib.parse import urlsplit

from rotator.network.sanitize import sanitize_message


def is_http_url(url: str) -> bool:
    """Return whether a URL is HTTP or HTTPS, has a host, and has a valid port if any."""
    try:
        parts = urlsplit(url)
        return parts.scheme in {"http", "https"} and bool(parts.hostname) and parts.port != 0
    except ValueError:
        return False


def parse_host_and_port(url: str) -> tuple[str, int]:
    """Return the host of an HTTP or HTTPS URL, and its port or the scheme's default port.

    Without an explicit port, `http.client` would mistake the last group of an IPv6 address for one.
    """
    parts = urlsplit(url)
    return parts.hostname or "", parts.port or (443 if parts.scheme == "https" else 80)


def format_origin(url: str | None) -> str:
    """Return a URL's scheme, host and port for a message, without credentials, path or query."""
    try:
        parts = urlsplit(url or "")
    except ValueError:
        return "an unknown address"
    host = parts.netloc.rpartition("@")[2]
    if parts.scheme and host:
        return sanitize_message(f"{parts.scheme}://{host}")
    return "an unknown address"


def is_ip_address(host: str) -> bool:
    """Return whether a host is an IPv4 or IPv6 address, and not a name."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True
