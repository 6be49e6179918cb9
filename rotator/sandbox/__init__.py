"""Simulated OpenRouter and Vault services, for trying and testing rotator without accounts.

The simulated services use neither rotator's clients nor the libraries behind those clients. If both
sides shared a misreading of an API, no test could detect it.
"""
