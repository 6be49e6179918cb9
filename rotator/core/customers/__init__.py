"""Customers: their settings, groups and plans, and the roster that records them."""
