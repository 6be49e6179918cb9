"""Installs, finds and removes the schedule that starts ``rotator run --once``."""
