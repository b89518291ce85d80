"""The part of the set-up that chooses the order of the samples of files."""
