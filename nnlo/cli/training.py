"""The command line of TrainingDriver."""

from __future__ import annotations

from nnlo.cli.command import Command
from nnlo.resolve.training import training_sections
from nnlo.version import __version__

PROG = "TrainingDriver"
DESCRIPTION = "Train a PyTorch or Keras model on several ranks: mpirun -np 3 TrainingDriver --model mnist"
NOTES = "A model or a ready-made data set can have defaults of its own, which take precedence over those shown here."
#: NNLO's form of the command line.
BY_POSITION = {"model": "MODEL", "train_data": "TRAIN.list", "val_data": "VAL.list"}


def command(prog: str = PROG, description: str = DESCRIPTION) -> Command:
    """Build the command line of TrainingDriver, or of a command that takes the same options."""
    return Command(prog, description, training_sections(), version=__version__, notes=NOTES, by_position=BY_POSITION)
