# For mypy, which knows drivers/ by that name only: setup.py installs the folder as nnlo.drivers.
from drivers.TrainingDriver import *  # noqa: F403
