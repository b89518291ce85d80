"""Adapts the worker and coordinator roles to a custom loop: they pause for the script, and follow its epochs."""
