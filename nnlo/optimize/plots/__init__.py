"""Plots of a search, drawn if matplotlib is installed."""

from nnlo.optimize.plots.draw import draw
from nnlo.optimize.plots.view import View

__all__ = ["View", "draw"]
