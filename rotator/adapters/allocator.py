"""Configures glibc's `malloc` so that a long-running process returns freed memory to the system."""

import os
import sys
lazy import ctypes

# Parameters of `mallopt`, from glibc's malloc.h.
_M_MMAP_THRESHOLD = -3
_M_ARENA_MAX = -8

_MMAP_THRESHOLD_BYTES = 128 * 1024
"""glibc's initial threshold. Setting it explicitly stops glibc from raising it."""


def limit_retained_memory() -> None:
    """Use one arena for all threads, and unmap large blocks as soon as they are freed.

    By default, each thread gets an arena that stays as large as the largest document that the
    thread has parsed. Separate arenas gain little, because Python threads take turns anyway.

    Call this before starting threads. It does nothing without glibc, or if the operator has
    configured `malloc` through the environment.
    """
    if sys.platform != "linux" or any(
        name in os.environ
        for name in ("GLIBC_TUNABLES", "MALLOC_ARENA_MAX", "MALLOC_MMAP_THRESHOLD_")
    ):
        return
    try:
        mallopt = ctypes.CDLL(None).mallopt
    except ImportError, OSError, AttributeError:
        return  # Python was built without ctypes, or the C library is not glibc.
    mallopt(_M_ARENA_MAX, 1)
    mallopt(_M_MMAP_THRESHOLD, _MMAP_THRESHOLD_BYTES)
