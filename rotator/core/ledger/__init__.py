"""The ledger: what rotator remembers of a target, how it is stored, and how it changes."""
