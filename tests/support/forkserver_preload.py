"""Imports that the fork server performs once, so that its children need not repeat them."""

import gc
import os
from importlib import import_module

os.environ["PYDANTIC_DISABLE_PLUGINS"] = "1"  # as `rotator.cli.main` does before its imports

from rotator.config import load
from tests.support.modules import product_modules
from tests.support.paths import ROOT

for module in product_modules():
    import_module(module)
import_module("tests.support.forkserver")
load(ROOT / "config.example.toml")  # pydantic builds its validators on first use

gc.freeze()  # Otherwise each child's garbage collector would copy all of the server's memory.
