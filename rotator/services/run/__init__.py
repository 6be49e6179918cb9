"""Unattended operation: the daemon and a single run."""
