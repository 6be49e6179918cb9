"""Keeps a hook's token out of the service's configuration, which every user can read.

That file cannot be private, because systemd chooses the service's user at each start.
"""

import re
import stat
from pathlib import Path

from rotator.config import Config
from rotator.services.common.errors import InvalidRequestError

_URL_IN_COMMAND = re.compile(r"https?://[^\s'\"`;|)]+", re.IGNORECASE)

_PLAIN_URL = re.compile(r"\w+://[^/?#@]*(/([a-z_.-]{0,11}|v\d))*")
"""A URL without a login or a query, whose path has only short words and versions such as v1."""

_RANDOM_HOST = re.compile(r"://[^/]*(?=[a-z]*\d)[a-z\d]{12}", re.IGNORECASE)
"""Some services put a webhook's token into the host name."""


def check_exposure(config: Config, copy: Path) -> str | None:
    """Return a warning if a private configuration has a command, in which any word may be a token.

    Raises:
        InvalidRequestError: a private configuration has a hook whose URL may have a token.
    """
    if _is_public(config.source):
        return None
    for number, hook in enumerate(config.hooks, start=1):
        if any(map(_may_have_token, _list_urls(hook.call))):
            raise InvalidRequestError(
                f"nothing was written, because the URL in hook #{number} may have a token, and "
                f"every user could read {copy}: let a command read the URL from a private file, "
                "as `curl -K FILE` does. If the URL is no secret, omit --output, and redirect the "
                "output instead"
            )
    if all(isinstance(hook.call, str) for hook in config.hooks):
        return None
    return (
        f"{config.source} is private, but every user can read {copy}: if a hook's arguments "
        "contain a token, move the token to a file that the hook reads; see `rotator docs delivery`"
    )


def _is_public(file: Path) -> bool:
    """Return whether the modes of a file and its directories let every user read it."""
    file = file.resolve()
    is_reachable = all(directory.stat().st_mode & stat.S_IXOTH for directory in file.parents)
    return is_reachable and bool(file.stat().st_mode & stat.S_IROTH)


def _list_urls(call: tuple[str, ...] | str) -> list[str]:
    """Return a webhook's URL, or the URLs in a command that get no part from a variable."""
    if isinstance(call, str):
        return [call] if "://" in call else []
    return [url for url in _URL_IN_COMMAND.findall(" ".join(call)) if "$" not in url]


def _may_have_token(url: str) -> bool:
    return not _PLAIN_URL.fullmatch(url) or bool(_RANDOM_HOST.search(url))
