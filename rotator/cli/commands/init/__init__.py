"""``rotator init``: generate a first configuration."""
