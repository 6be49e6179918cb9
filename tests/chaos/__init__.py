"""Chaos tests: real processes are killed and partitioned while consumers use their keys."""
