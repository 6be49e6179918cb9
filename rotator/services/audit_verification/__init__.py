"""Verifies an audit trail: its hash chain, and that each intent has an outcome."""
