"""Importing a module of rotator changes nothing for the rest of the process."""

import subprocess
import sys

import pytest

from tests.support.modules import product_modules

SCRIPT = """\
import gc, importlib, logging, os, signal, sys, threading
import http.client, socket, ssl
import httpcore, requests, urllib3

# Their functions and classes are what a client would be tempted to replace.
LIBRARIES = ("http", "httpcore", "logging", "requests", "socket", "ssl", "urllib3")
modules = [module for name, module in sys.modules.items() if name.split(".")[0] in LIBRARIES]
callables = [
    (module, name) for module in modules for name, value in vars(module).items() if callable(value)
]

def global_state():
    loggers = logging.root.manager.loggerDict.items()
    return {
        **{f"{module.__name__}.{name}": getattr(module, name) for module, name in callables},
        "log levels": {name: log.level for name, log in loggers if getattr(log, "level", 0)},
        "root logger": (logging.root.level, list(logging.root.handlers)),
        "blocked imports": [name for name, module in sys.modules.items() if module is None],
        "environment": dict(os.environ),
        "signal handlers": [signal.getsignal(number) for number in signal.valid_signals()],
        "threads": threading.enumerate(),
        "socket timeout": socket.getdefaulttimeout(),
        "garbage collector": (gc.isenabled(), gc.get_freeze_count()),
    }

before = global_state()
for name in sys.argv[1:]:
    importlib.import_module(name)
assert not {"rotator.sandbox", "starlette"} & set(sys.modules), "the product imports the sandbox"
assert "rotator.adapters.openrouter.client" in sys.modules
print([name for name, value in global_state().items() if value != before[name]])
"""


@pytest.mark.slow
def test_importing_every_module_leaves_global_state_unchanged() -> None:
    result = subprocess.run(
        [sys.executable, "-c", SCRIPT, *product_modules()],
        capture_output=True,
        text=True,
        check=False,
    )
    assert (result.stderr, result.stdout) == ("", "[]\n")
