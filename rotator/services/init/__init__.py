"""Finds the account's keys in Vault or in ``.env`` files, and writes a first configuration."""
