"""Adds an application to the configuration (`rotator add`)."""
