"""Finds the account's keys in Vault, and generates a first configuration for them."""
