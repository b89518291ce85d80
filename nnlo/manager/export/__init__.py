"""Prepares `--export` for a job: the call that the model is traced with, and what the log says of the files."""
