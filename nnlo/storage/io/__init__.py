"""The files that a training writes and reads."""
