"""The readers of what people type: encodings, paths with variables, YAML and JSON."""
