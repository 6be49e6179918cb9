"""The ledger, which is the stored state of one target: its model, encoding, edits and history."""
