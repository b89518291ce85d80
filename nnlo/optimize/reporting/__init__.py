"""Shows a running search to its user: on the terminal, and in trackers."""
