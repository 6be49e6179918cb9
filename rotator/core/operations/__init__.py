"""Pure helpers for an operator's restore and emergency rotation, which the planner does not need."""
