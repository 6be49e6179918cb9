"""``python -m sandbox`` in a checkout: runs the sandbox, or the demo with the argument ``demo``."""

from rotator.sandbox.command import sandbox

sandbox(prog_name="python -m sandbox")
