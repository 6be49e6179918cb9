"""Reads the state of targets from Vault and OpenRouter, and builds snapshots for the planner."""
