"""Plots of trainings, drawn with matplotlib if it is installed."""
