# For mypy, which knows models/ by that name only: setup.py installs the folder as nnlo.models.
from models._adversarial import *  # noqa: F403
