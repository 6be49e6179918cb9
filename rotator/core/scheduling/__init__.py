"""Days, windows and schedules."""
