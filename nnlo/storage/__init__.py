"""What a training stores and reads again: checkpoints, output files, and their provenance."""
