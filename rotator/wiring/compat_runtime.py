"""Lets other programs construct a `Runtime` with the arguments of 0.4 and 0.5.0.

Those releases took the store's connection as `vault` or `database`. Since 0.6.0, `backend` has it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import wraps
from typing import Any, TypeVar

from rotator.compat import MEMBER_ALIASES
from rotator.wiring.stores import StoreBackend, wrap_open_stores

_Class = TypeVar("_Class", bound=type)

_POSITIONS_IN_0_5 = (
    "config", "mode", "clock", "vault", "database", "secrets", "ledgers", "issuer", "audit",
    "fleet", "rate_limiter", "customers", "hooks", "notifier", "stopping", "secret_resolver",
    "holder", "wait_budget", "started_contexts",
)  # fmt: skip
_POSITIONS_IN_0_4 = tuple(name for name in _POSITIONS_IN_0_5 if name != "database")
_NAMES_IN_0_4 = MEMBER_ALIASES["rotator.wiring.runtime.Runtime"]


def accept_released_arguments(cls: _Class) -> _Class:
    """Make the constructor of `Runtime` translate the arguments of earlier releases."""
    initialize: Callable[..., None] = vars(cls)["__init__"]

    @wraps(initialize)
    def translate_and_initialize(self: object, /, *args: Any, **kwargs: Any) -> None:
        has_connection = len(args) > 3 and not isinstance(args[3], StoreBackend)
        if has_connection or kwargs.keys() & {"vault", "database"}:
            initialize(self, **_translate(args, kwargs))
        else:
            initialize(self, *args, **kwargs)

    cls.__init__ = translate_and_initialize  # type: ignore[misc] # wraps the generated constructor
    return cls


def _translate(args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arguments of 0.4 or 0.5.0 by their current names, including a `backend`."""
    # 0.4 had no embedded store, so its fifth argument is `secrets`. With Vault, that of 0.5.0 is None.
    is_0_4 = len(args) > 4 and args[3] is not None and args[4] is not None
    positions = _POSITIONS_IN_0_4 if is_0_4 else _POSITIONS_IN_0_5
    if len(args) > len(positions):
        raise TypeError("Runtime() got too many positional arguments")
    arguments = dict(zip(positions, args, strict=False))
    for released_name, value in kwargs.items():
        name = _NAMES_IN_0_4.get(released_name, released_name)
        if name in arguments:
            raise TypeError(f"Runtime() got multiple values for argument {released_name!r}")
        arguments[name] = value
    # `dataclasses.replace` passes the old backend beside the changed arguments.
    backend = arguments.get("backend")
    vault = arguments.pop("vault", getattr(backend, "vault", None))
    database = arguments.pop("database", getattr(backend, "database", None))
    # If one of these is missing, the constructor reports it.
    if arguments.keys() >= {"config", "secrets", "ledgers"}:
        arguments["backend"] = wrap_open_stores(
            arguments["config"], vault, database, arguments["secrets"], arguments["ledgers"]
        )
    return arguments
