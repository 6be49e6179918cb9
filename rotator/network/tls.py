"""Builds the TLS context that decides which certificate authorities a client trusts."""

from __future__ import annotations

import re
import ssl
from contextlib import suppress
from pathlib import Path

_HASHED_CERT_FILENAME = re.compile(r"[0-9a-f]{8}\.\d+")
"""The name under which OpenSSL looks for a certificate in a directory."""


def create_tls_context(authorities: Path | None) -> ssl.SSLContext:
    """Return TLS rules that trust this machine's certificate authorities, or only the given ones.

    Made by hand: the libraries' helpers would write the keys of every connection to the file
    that ``SSLKEYLOGFILE`` names.

    Args:
        authorities: PEM file, or directory of PEM files; None for this machine's.

    Raises:
        OSError: they cannot be read.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if authorities is None:
        context.load_default_certs()
    elif authorities.is_dir():
        context.load_verify_locations(capath=authorities)
        if not any(_HASHED_CERT_FILENAME.fullmatch(file.name) for file in authorities.iterdir()):
            # As for VAULT_CAPATH, whose files can have any name.
            for file in filter(Path.is_file, authorities.rglob("*")):
                with suppress(ssl.SSLError):  # not a certificate
                    context.load_verify_locations(cafile=file)
    else:
        context.load_verify_locations(cafile=authorities)
    return context
