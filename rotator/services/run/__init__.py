"""Unattended operation: the daemon, a single run, and the destinations of their notifications."""
