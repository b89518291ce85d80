"""Timelines of the ranks, and their use of the machine."""
