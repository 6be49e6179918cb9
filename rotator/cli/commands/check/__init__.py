"""``rotator check``: verify the configuration, the connections and the served keys."""
