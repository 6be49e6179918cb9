"""``rotator customer``: manage the customers of a group."""
