"""The reconciliation engine: observes each target, calls the planner, and executes its actions.

Start with `reconcile.py`. The engine depends on the ports (`rotator.ports`) and the core, but never
on an adapter, the configuration file or a scheduler.
"""
