"""Applies the rule for unmanaged keys, which `rotator.core.spending.key_rule` decides."""
