"""Predicts what the planner will do, for commands that show it before it happens."""
