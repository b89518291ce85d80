"""What the roles need to train with a custom loop: an engine that pauses, and epochs that wait for the loop."""
