"""The planner, which decides the next action for one target from one snapshot.

Start with `plan`, which lists the steps in order and explains how concurrent processes are kept
apart. Most other modules implement one of those steps. `invariants` checks every planned action
independently.
"""
