"""One batch on one worker: `attempt.py` runs the step once, and `part.py` decides when it is taken back."""
