"""Reading the audit trail: the history of targets, and verification."""
