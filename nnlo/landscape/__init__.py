"""The shape of minima: the Hessian's spectrum and trace, sharpness, and the loss on lines and planes."""

from nnlo.landscape.api import analyze, barrier, eigenvalues, scaled_eigenvalue, sharpness, trace
from nnlo.landscape.plots import draw

__all__ = ["analyze", "barrier", "draw", "eigenvalues", "scaled_eigenvalue", "sharpness", "trace"]
