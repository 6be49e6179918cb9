"""Reads and writes customer lists and their rosters, and turns customers into targets.

A customer list is a secret with one field for each customer, which a sign-up service or an operator
writes. Its roster is rotator's own record of the settings that it has accepted from that list, so
that an invalid or missing entry changes nothing. To sync a list is to update its roster. A stop is
a change that ends a customer's access: a suspension, an end, or a limit that is too low to use.
Stops beyond the group's `max_ended` are deferred until an operator releases them.
"""
