"""What rank 0 does in every exchange pattern: accounting, failure detection, validation and checkpoints."""
