"""Removes rotator's own state, but nothing that an application needs. See `workflow`."""
