"""The warnings of a user's own loop. They observe the script, and decide nothing that is trained."""
