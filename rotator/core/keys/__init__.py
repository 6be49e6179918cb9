"""What OpenRouter says of keys, and whose they are."""
