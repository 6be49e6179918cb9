"""Lets a service say during which of its steps the operator's interrupt must be graceful."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager

InterruptScope = Callable[[], AbstractContextManager[Callable[[], bool]]]
"""Opens a block that catches interrupts, and yields a function that returns whether one arrived.

A service that prompts uses this instead of `Caller.stopping`, so that Ctrl-C at a prompt still
ends the command immediately.
"""
