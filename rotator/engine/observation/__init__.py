"""Ports in, snapshots out."""
