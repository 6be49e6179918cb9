"""Finds the proxy variable that other programs would use, so that an error can mention it."""

from __future__ import annotations

import os
from urllib.parse import urlsplit

_VARIABLES_BY_SCHEME = {"https": ("HTTPS_PROXY", "ALL_PROXY"), "http": ("HTTP_PROXY", "ALL_PROXY")}


def find_proxy_variable(url: str) -> str | None:
    """Return the name of the variable that sets a proxy for a URL, unless ``NO_PROXY`` exempts it."""
    # Imported lazily, because only an error needs it. typeshed lacks this function.
    from urllib.request import proxy_bypass_environment  # type: ignore[attr-defined]

    parts = urlsplit(url)
    if proxy_bypass_environment(parts.netloc):
        return None
    upper_case = _VARIABLES_BY_SCHEME.get(parts.scheme, ())
    names = (spelling for name in upper_case for spelling in (name, name.lower()))
    return next((name for name in names if os.environ.get(name)), None)
