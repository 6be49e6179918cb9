"""The planner, and each part of a key's life that it asks about."""
