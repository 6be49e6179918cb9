"""The routes below ``/v1/``, with which a backend manages its customers on either store."""
