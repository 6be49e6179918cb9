"""Imports that the fork server performs once, so that its children need not repeat them."""

import gc
import os
from importlib import import_module
from pkgutil import walk_packages

os.environ["PYDANTIC_DISABLE_PLUGINS"] = "1"  # as `rotator.cli.main` does before its imports

import rotator
from rotator.config import load
from tests.support.paths import ROOT

for module in walk_packages(rotator.__path__, "rotator."):
    import_module(module.name)
import_module("tests.support.forkserver")
load(ROOT / "config.example.toml")  # pydantic builds its validators on first use

gc.freeze()  # Otherwise each child's garbage collector would copy all of the server's memory.
