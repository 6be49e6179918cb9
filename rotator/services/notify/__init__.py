"""The workflows of `notify`: adding, removing and testing the destinations of notifications."""
