"""The manager's keywords and the options of the command line make the same `RunConfig`."""

import inspect

import pytest

from nnlo import MPIManager
from nnlo.cli.training import command
from nnlo.data.fold import Fold
from nnlo.training.config.run_config import RunConfig

PARAMETERS = inspect.signature(MPIManager).parameters.values()
DEFAULTS = {parameter.name: parameter.default for parameter in PARAMETERS if parameter.default is not parameter.empty}


def test_the_signature_has_the_defaults_of_the_options():
    """A `stall_timeout` that is given also limits the start of NCCL, even if it is the default."""
    default = RunConfig.of().fault_tolerance.stall_timeout
    assert RunConfig.of(**DEFAULTS) == RunConfig.of(stall_timeout=default)


def test_every_keyword_is_an_option_or_is_known_by_name():
    """A keyword that is neither would be ignored."""
    others = {name for name in DEFAULTS if command().field(name) is None}
    assert others == {"num_masters", "num_processes", "num_servers", "callbacks", "scheduler", "delay", "arguments"}


def test_keywords_override_layers_and_earlier_layers_later_ones():
    layers = {"epochs": 3, "seed": 1, "train_split": 0.5, "output": "runs"}, {"seed": 2, "rounds": 9}
    fold = Fold(1, 3)
    config = RunConfig.of(*layers, num_epochs=4, train_split=fold, output=None)
    assert (config.training.epochs, config.training.seed, config.training.rounds) == (4, 1, 9)
    assert (config.train_split, config.folder) == (fold, None)


@pytest.mark.parametrize(
    ("loose", "exact"),
    [({"overwrite": 1}, {"overwrite": True}), ({"trial_name": 7}, {"trial_name": "7"}), ({"report": None}, {})],
)
def test_keywords_take_truth_values_and_numbers_as_names(loose, exact):
    assert RunConfig.of(**loose) == RunConfig.of(**exact)
