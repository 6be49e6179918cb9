"""Decides whether an application has switched from an old key to a newer key.

The modules share `evidence`, but keep their decisions apart: in doubt, `proof_wait` keeps a key
enabled, and `losses` pages nobody. `findings` has the warnings and their advice, and blocks the
disabling of a key that an application would still load. `forecast` announces the dates.
"""
