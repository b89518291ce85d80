"""Files and their contents: weights and other output files, states as bytes for checkpoints and messages, provenance."""
