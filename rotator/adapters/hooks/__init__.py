"""Runs hooks. A hook is a command (run without a shell), a signed webhook or a notification."""
