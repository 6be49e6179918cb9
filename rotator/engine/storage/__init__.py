"""What is written beside the ledgers: the audit trail, reports and counts."""
