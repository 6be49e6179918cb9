"""Backs up and restores the embedded store (``store backup`` and ``store restore``)."""
