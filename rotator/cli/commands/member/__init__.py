"""``rotator member``: manage the customers of a group."""
