"""``rotator uninstall``: remove the state that rotator keeps for itself."""
