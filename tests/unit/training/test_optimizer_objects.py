"""Options hold an optimizer's class or function itself, and record its name."""

from functools import partial

import pytest
import torch

from nnlo import Algo
from nnlo.errors import OptionsError
from nnlo.model.spec import ModelSpec
from nnlo.resolve.defaults import model_defaults
from nnlo.resolve.training import training_options


def make_adam(model):
    return torch.optim.Adam(model.parameters())


@pytest.mark.parametrize(
    ("given", "name"), [(torch.optim.SGD, "sgd"), (partial(torch.optim.Adam, lr=0.5), "adam"), (make_adam, "make_adam")]
)
def test_the_object_is_kept_and_its_name_recorded(given, name):
    algo = Algo(given, mode="local")
    assert algo.mode_options.worker_optimizer is given
    assert algo.recorded()["worker_optimizer"] == name


def test_the_class_of_sgd_takes_the_elastic_rate():
    assert Algo(torch.optim.SGD, mode="easgd", elastic_lr=0.25).algorithm.rate == 0.25


def test_a_refusal_names_the_function():
    with pytest.raises(OptionsError, match="--elastic-lr is for --worker-optimizer sgd, not make_adam"):
        Algo(make_adam, mode="easgd", elastic_lr=0.25)


def test_the_defaults_of_a_model_take_only_names():
    build = partial(torch.nn.Linear, 2, 1)
    build.defaults = {"optimizer": torch.optim.Adam}
    with pytest.raises(OptionsError, match="give its name, or define get_optimizer"):
        model_defaults(training_options(), ModelSpec("linear", "a model", build))
