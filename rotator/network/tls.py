"""Builds the TLS context that decides which certificate authorities a client trusts."""

import os
import re
import ssl
from contextlib import suppress
from pathlib import Path

lazy import certifi

_HASHED_CERT_FILENAME = re.compile(r"[0-9a-f]{8}\.\d+")
"""The hashed file names under which OpenSSL looks up certificates in a directory."""

FileSignature = tuple[int, int, int] | None
"""The inode, modification time and size of a file, or None if the file is missing."""


def create_tls_context(authorities: Path | None) -> ssl.SSLContext:
    """Return a TLS context that trusts the system's certificate authorities, or only those given.

    The context is built manually because the libraries' helpers would write the session keys of
    every connection to the file named by ``SSLKEYLOGFILE``.

    If the system's trust store is empty, as for python.org's Python on macOS, certifi's is used.

    Args:
        authorities: a PEM file or a directory of PEM files; None for the system's trust store.

    Raises:
        OSError: the certificates cannot be read.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if authorities is None:
        context.load_default_certs()
        if _lacks_system_store(context):
            context.load_verify_locations(cafile=certifi.where())
    elif authorities.is_dir():
        context.load_verify_locations(capath=authorities)
        if not _has_hashed_names(authorities):
            # OpenSSL finds only hashed names. Like VAULT_CAPATH, accept files with any name.
            for file in filter(Path.is_file, authorities.rglob("*")):
                with suppress(ssl.SSLError):  # not a certificate
                    context.load_verify_locations(cafile=file)
    else:
        context.load_verify_locations(cafile=authorities)
    return context


def read_file_signature(file: Path) -> FileSignature:
    """Return what changes when a file is replaced, or when a directory gains or loses a file."""
    try:
        file_stat = file.stat()
    except OSError:
        return None
    return file_stat.st_ino, file_stat.st_mtime_ns, file_stat.st_size


def locate_authorities(authorities: Path | None) -> list[Path]:
    """Return the files and directories from which `create_tls_context` loads certificates."""
    if authorities is not None:
        return [authorities]
    paths = ssl.get_default_verify_paths()
    return [
        Path(os.environ.get(paths.openssl_cafile_env) or paths.openssl_cafile),
        Path(os.environ.get(paths.openssl_capath_env) or paths.openssl_capath),
    ]


def describe_authorities_error(error: OSError) -> str:
    """Return why `create_tls_context` could not load the given certificates."""
    if isinstance(error, ssl.SSLError):
        return "is not a usable PEM certificate"
    return error.strerror or "cannot be read"


def _lacks_system_store(context: ssl.SSLContext) -> bool:
    """Return whether OpenSSL's default locations gave a context no certificate."""
    paths = ssl.get_default_verify_paths()
    # An operator who names a trust store must not get more authorities because of a typo.
    if os.environ.get(paths.openssl_cafile_env) or os.environ.get(paths.openssl_capath_env):
        return False
    if context.cert_store_stats()["x509"]:
        return False
    # OpenSSL reads a directory on demand, so the count above does not include its certificates.
    try:
        return not (paths.capath and _has_hashed_names(Path(paths.capath)))
    except OSError:  # OpenSSL can open files in a directory that cannot be listed
        return False


def _has_hashed_names(directory: Path) -> bool:
    return any(_HASHED_CERT_FILENAME.fullmatch(file.name) for file in directory.iterdir())
