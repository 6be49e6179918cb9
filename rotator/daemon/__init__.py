"""The daemon, and `run --once`.

The daemon decides when to look at a target; what is done about it is up to the engine. One look
goes this way: `loop` (the heartbeat) → `reconciler` (a worker thread) → `engine.reconcile`.
"""

from __future__ import annotations

from rotator.compat import released_names

__getattr__ = released_names(__name__)
