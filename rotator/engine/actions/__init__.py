"""Execution of the planner's actions against OpenRouter and Vault.

`execute.py` dispatches each action to its function. Read `attempt.py` first: it explains the claim,
which keeps concurrent processes apart.
"""
