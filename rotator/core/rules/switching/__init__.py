"""Decides whether an application has switched from an old key to a newer key.

The modules share `evidence`, but keep their decisions apart: in doubt, `proof_wait` keeps a key
enabled, and `losses` pages nobody. `findings` has the warnings and their advice.
"""
