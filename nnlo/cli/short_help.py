"""What `--help` shows of the commands that have too many options for one page."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class ShortHelp:
    """The options that most runs need, by their field names, and the text that follows them."""

    options: frozenset[str]
    ending: str


_COMMON = """
    help help_all config model loss data train_data val_data features_name labels_name batch split_batches epochs
    metrics early_stopping mode optimizer lr device output trial_name overwrite dry_run
"""
_TRAINING = "test_data train_split restore_best_weights seed checkpoint restore weights evaluate predict"
_SEARCH = """
    model_params block_size num_iterations hyper_opt search_space figure_of_merit n_fold pruner checkpoint opt_restore
"""

#: By the name of the command.
SHORT_HELP = {
    "TrainingDriver": ShortHelp(
        frozenset(f"{_COMMON} {_TRAINING}".split()),
        """\
Examples:
  # a ready-made model on the included digits; three ranks split each batch
  mpirun -np 3 TrainingDriver --model mlp --data digits

  # your own model and files; the same line resumes after an interruption
  mpirun -np 5 TrainingDriver --model net.py --train-data train/ \\
      --val-data val/ --checkpoint checkpoints --restore auto

TrainingDriver --help-all also lists the options for each mode, schedules,
compression, fault tolerance, logging and more.
""",
    ),
    "OptimizationDriver": ShortHelp(
        frozenset(f"{_COMMON} {_SEARCH}".split()),
        """\
Examples:
  # ten trials of a ready-made model, four at a time: one for each GPU
  mpirun -np 5 OptimizationDriver --model mlp --data digits \\
      --block-size 1 --num-iterations 10

  # your own model, files and search space, on two blocks of three ranks
  mpirun -np 7 OptimizationDriver --model net.py --train-data train/ \\
      --val-data val/ --block-size 3 --split-batches --search-space space.yaml

  # space.yaml has a range or a list of choices for each hyperparameter
  lr: {low: 1.0e-4, high: 0.1, log: true}
  optimizer: [sgd, adam]

OptimizationDriver --help-all also lists the options for each searcher and
mode, schedules, fault tolerance, logging and more.
""",
    ),
}
