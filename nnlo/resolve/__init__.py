"""Turns the options of a command or of a Python call into a training: defaults, model, data and manager."""
