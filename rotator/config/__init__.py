"""The configuration: one TOML file, checked as a whole before anything starts.

`load` returns frozen values, or raises one error with every problem and its line. It reads no
secret and opens no connection; `SecretResolver` reads a secret when it is needed.
"""

from __future__ import annotations

from rotator.compat import released_names
from rotator.config.files import read_secret
from rotator.config.load import Config, load, parse
from rotator.config.schema import HttpConfig, SecretSource
from rotator.config.secrets import SecretResolver

__all__ = ["Config", "HttpConfig", "SecretResolver", "SecretSource", "load", "parse", "read_secret"]

__getattr__ = released_names(__name__)
