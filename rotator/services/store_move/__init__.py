"""Moves an embedded store to another directory or to Vault, for the same installation."""
