"""What a training stores or sends: weights and other output files, states as bytes, and their provenance."""
