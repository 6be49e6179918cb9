"""Rotates OpenRouter API keys: creates a new key, publishes it and retires the old key."""

__version__ = "0.6.0"
