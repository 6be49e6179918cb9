"""One snapshot of a target, what a person asks for, and what can be done."""
