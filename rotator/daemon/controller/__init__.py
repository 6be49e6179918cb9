"""Scheduling of reconciles: shared state, timers, the worker pool and health monitoring."""
