"""The demo: the real daemon rotates keys of a simulated account every few seconds."""
