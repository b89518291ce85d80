"""Shows a running search to its user: on the terminal, in trackers, and as the weights of its best trials."""
