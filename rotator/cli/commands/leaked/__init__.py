"""``rotator leaked``: identify leaked keys, replace them and disable them."""
