"""Builds the TLS context that decides which certificate authorities a client trusts."""

from __future__ import annotations

import re
import ssl
from contextlib import suppress
from pathlib import Path

_HASHED_CERT_FILENAME = re.compile(r"[0-9a-f]{8}\.\d+")
"""The hashed file names under which OpenSSL looks up certificates in a directory."""


def create_tls_context(authorities: Path | None) -> ssl.SSLContext:
    """Return a TLS context that trusts the system's certificate authorities, or only those given.

    The context is built manually because the libraries' helpers would write the session keys of
    every connection to the file named by ``SSLKEYLOGFILE``.

    Args:
        authorities: a PEM file or a directory of PEM files; None for the system's trust store.

    Raises:
        OSError: the certificates cannot be read.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if authorities is None:
        context.load_default_certs()
    elif authorities.is_dir():
        context.load_verify_locations(capath=authorities)
        if not any(_HASHED_CERT_FILENAME.fullmatch(file.name) for file in authorities.iterdir()):
            # OpenSSL finds only hashed names. Like VAULT_CAPATH, accept files with any name.
            for file in filter(Path.is_file, authorities.rglob("*")):
                with suppress(ssl.SSLError):  # not a certificate
                    context.load_verify_locations(cafile=file)
    else:
        context.load_verify_locations(cafile=authorities)
    return context
