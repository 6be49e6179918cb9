"""Adapters for external systems: one package or module for each, independent of the others.

An adapter implements ports from `rotator.ports`. It is the only importer of its client library, and
translates all of that library's exceptions into those of `rotator.errors`.
"""
