"""Looks into the objects of the user: what they hold, what changes in them, and how to undo it."""
