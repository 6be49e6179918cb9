"""Spending: limits, warnings, usage accounting and the account's credit balance."""
