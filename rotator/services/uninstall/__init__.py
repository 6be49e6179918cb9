"""Removes rotator's own state, and nothing that an application needs: see `workflow`."""
