"""Checks rotator's assumptions about OpenRouter against a real account.

`probe` is the port, `calls` paces and retries its calls, and `throwaway` creates the throw-away
keys and deletes them. The `*_checks` modules turn responses into verdicts, and `run` orders them.
"""
