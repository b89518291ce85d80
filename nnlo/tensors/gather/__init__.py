"""Joins the parts of a batch of any structure, for every kind of gather."""
