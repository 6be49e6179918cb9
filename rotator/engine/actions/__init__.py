"""Each change of the planner, carried out."""
