"""Validation: when it is due, which weights it gets, and which workers take part."""
