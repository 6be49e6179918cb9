"""The planner's inputs and outputs: snapshots, operator requests, plans, actions and outcomes."""
