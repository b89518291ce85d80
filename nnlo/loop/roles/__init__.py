"""What the roles need to train with a user's own loop: an engine that pauses, and epochs that wait for the loop."""
