"""Everything that the engine records apart from ledgers: audit events, reports and counters."""
