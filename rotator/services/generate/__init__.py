"""Generates deployment files from the shipped ones, filled in for this installation."""
