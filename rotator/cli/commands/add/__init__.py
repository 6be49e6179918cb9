"""``rotator add``: the command, its preview and its summary."""
