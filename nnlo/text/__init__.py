"""Text from and for people: encodings, paths with variables, YAML and JSON; numbers and times."""
