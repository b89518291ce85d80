"""Readers of user-written text: encodings, paths with variables, YAML and JSON."""
