"""Rotation schedules, windows, blackouts, durations and timestamps."""
