"""`rotator remove`: removes a target from the configuration, and decides about its keys."""
