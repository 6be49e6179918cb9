"""Records the signatures and public members of exported names, and finds incompatible changes.

``python -P tests/compatibility/signatures.py VERSION`` adds what is new in the `rotator` package on
`PYTHONPATH` to ``fixtures/signatures.json``. `make release` runs that command. This file imports
nothing else from the tests, so that it can also run on the source of an earlier release.

An entry is a name with its parameters, if it has any. ``=`` marks an optional parameter:

    rotator.config.load(path, *, forgiving=)
    rotator.config.Config.targets

Types and default values are not recorded, and neither are the parameters of a function that a
constructor assigns to an attribute.
"""

from __future__ import annotations

import ast
import inspect
import json
import sys
import textwrap
from collections.abc import Iterator
from contextlib import suppress
from enum import Enum
from functools import cache
from importlib import import_module
from inspect import Parameter, Signature
from pathlib import Path
from pkgutil import walk_packages
from typing import Any

RECORD = Path(__file__).with_name("fixtures") / "signatures.json"
"""By release and exported name, the endings of the entries that no earlier release had."""


def exports() -> dict[str, list[str]]:
    """Return the exported names that can actually be imported, by module."""
    package = import_module("rotator")
    names = [module.name for module in walk_packages(package.__path__, "rotator.")]
    names = [name for name in names if not name.startswith("rotator.sandbox")]  # not public
    modules = [package, *map(import_module, names)]
    aliases = getattr(sys.modules.get("rotator.compat"), "ALIASES", {})  # new in 0.5.0
    exported = {
        module: {*getattr(module, "__all__", ()), *aliases.get(module.__name__, ())}
        for module in modules
    }
    return {
        module.__name__: sorted(name for name in declared if hasattr(module, name))
        for module, declared in exported.items()
        if declared
    }


def describe(value: Any) -> dict[str, str]:
    """Return the parameters of a value under "", and those of each member under ``.member``."""
    members = list_members(value) if isinstance(value, type) else {}
    return {"": format_parameters(value)} | {f".{name}": members[name] for name in sorted(members)}


def format_parameters(value: Any, *, is_method: bool = False) -> str:
    """Return the parameters of a function or a constructor, or "" for any other value."""
    is_class = isinstance(value, type) and not issubclass(value, Enum)
    if not (is_class or inspect.isfunction(value) or inspect.ismethod(value)):
        return ""
    if is_class and hasattr(value, "model_fields"):
        # A pydantic model has no signature until its first use.
        parameters = [
            (name, Parameter.KEYWORD_ONLY, field.is_required())
            for name, field in value.model_fields.items()
        ]
    else:
        try:
            signature = inspect.signature(value)
        except ValueError:  # the class has the constructor of a built-in type
            return ""
        parameters = [
            (name, parameter.kind, parameter.default is Parameter.empty)
            for name, parameter in signature.parameters.items()
        ]
    bare = [
        Parameter(name, kind, default=Parameter.empty if is_required else None)
        for name, kind, is_required in parameters[is_method:]
    ]
    return str(Signature(bare)).replace("=None", "=")


def parse_parameters(text: str) -> Signature:
    """Return the signature that `format_parameters` has formatted."""
    return inspect.signature(eval(f"lambda {text[1:-1].replace('=', '=None')}: None"))  # noqa: S307 - the record is part of the tests


@cache
def list_members(cls: type) -> dict[str, str]:
    """Return the public members that rotator defines on a class or its instances."""
    members = {}
    for base in reversed(cls.__mro__):
        if base.__module__.startswith("rotator."):
            members |= dict.fromkeys(inspect.get_annotations(base), "")
            members |= dict.fromkeys(list_assigned_attributes(base), "")
            for name, value in vars(base).items():
                function = getattr(base, name, None) if inspect.isroutine(value) else None
                members[name] = format_parameters(function, is_method=inspect.isfunction(value))
            class_path = f"{base.__module__}.{base.__qualname__}"
            aliases = getattr(sys.modules.get("rotator.compat"), "MEMBER_ALIASES", {})
            members |= {old: members[new] for old, new in aliases.get(class_path, {}).items()}
    # pydantic adds `model_config` to each class.
    return {name: text for name, text in members.items() if not name.startswith(("_", "model_"))}


def list_assigned_attributes(cls: type) -> Iterator[str]:
    """Yield the attributes that a class's ``__init__`` assigns to `self`."""
    with suppress(KeyError, OSError):  # there is no constructor, or it is generated
        source = textwrap.dedent(inspect.getsource(vars(cls)["__init__"]))
        for node in ast.walk(ast.parse(source)):
            match node:
                case ast.Attribute(value=ast.Name(id="self"), ctx=ast.Store()):
                    yield node.attr


def accepts_every_call(released: str, current: str) -> bool:
    """Return whether each call with the released parameters still binds to the same parameters."""
    if not released or released == current:
        return True
    if not current:
        return False
    old, new = parse_parameters(released).parameters, parse_parameters(current).parameters
    kinds = {parameter.kind for parameter in new.values()}
    positions = [name for name in new if new[name].kind <= Parameter.POSITIONAL_OR_KEYWORD]
    required = set()
    for position, (name, parameter) in enumerate(old.items()):
        if parameter.kind in {Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD}:
            is_accepted = parameter.kind in kinds
        elif parameter.kind is Parameter.KEYWORD_ONLY:
            is_accepted = name in new and new[name].kind is not Parameter.POSITIONAL_ONLY
        elif parameter.kind is Parameter.POSITIONAL_ONLY:
            is_accepted = position < len(positions)
            name = positions[position] if is_accepted else name  # noqa: PLW2901 - it may be renamed
        else:
            is_accepted = positions[position:][:1] == [name] and new[name].kind is parameter.kind
        if not is_accepted:
            return False
        if parameter.default is Parameter.empty:
            required.add(name)
    return all(
        name in required
        for name, parameter in new.items()
        if parameter.default is Parameter.empty
        and parameter.kind not in {Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD}
    )


def find_breaks(name: str, endings: list[str]) -> Iterator[str]:
    """Yield the name or member of each entry of an exported name that this version lacks."""
    module, _, attribute = name.rpartition(".")
    value = getattr(import_module(module), attribute, None)
    # A submodule with the same name would hide that a function is missing.
    if value is None or inspect.ismodule(value):
        yield name
        return
    current = describe(value)
    for ending in endings:
        member, bracket, parameters = ending.partition("(")
        if member not in current or not accepts_every_call(bracket + parameters, current[member]):
            yield name + member


def read_record() -> dict[str, dict[str, list[str]]]:
    return json.loads(RECORD.read_bytes())


def add_release(version: str) -> None:
    """Add the entries that the record does not have yet, with one line for each exported name."""
    record = read_record()
    added = {}
    for module, names in exports().items():
        for name in names:
            path = f"{module}.{name}"
            known = {ending for release in record.values() for ending in release.get(path, ())}
            endings = map("".join, describe(getattr(import_module(module), name)).items())
            if new := [ending for ending in endings if ending not in known]:
                added[path] = new
    record[version] = added
    sections = (
        f'"{release}": {{\n'
        + ",\n".join(f' "{name}": {json.dumps(endings)}' for name, endings in names.items())
        + "\n}"
        for release, names in record.items()
    )
    RECORD.write_text("{\n" + ",\n".join(sections) + "\n}\n", encoding="utf-8")


if __name__ == "__main__":
    add_release(sys.argv[1])
