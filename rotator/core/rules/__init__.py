"""Rules that the planner and the engine share: desired key states, drain, and blockers."""
