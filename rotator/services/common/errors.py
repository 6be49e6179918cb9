"""The errors that end a service early although nothing has failed."""

from __future__ import annotations


class InvalidRequestError(Exception):
    """The request is invalid, for example because it names an unknown target."""


class CancelledError(Exception):
    """The operator declined a confirmation."""
