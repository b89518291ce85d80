"""The rules of resuming: what must agree with a checkpoint, what may change, and what is converted."""
