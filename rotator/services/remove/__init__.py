"""`rotator remove`: removes a file or a target from the configuration, and decides about its keys."""
