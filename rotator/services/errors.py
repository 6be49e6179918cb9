"""The two ways in which a service ends early without a failure."""

from __future__ import annotations


class InvalidRequestError(Exception):
    """The request cannot be carried out as it is, for example because it names an unknown target."""


class CancelledError(Exception):
    """The operator declined a confirmation."""
