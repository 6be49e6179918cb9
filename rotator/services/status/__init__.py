"""The read-only reports behind ``status``, ``plan`` and ``check``."""
