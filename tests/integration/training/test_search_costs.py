"""Costs that the user computes from a trial's model, as objectives of a search."""

from dataclasses import replace
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.utils.flop_counter import FlopCounterMode

import nnlo
from nnlo.errors import OptionsError, TrainingError
from nnlo.optimize.config import SearchConfig
from nnlo.optimize.launch import launch_search
from nnlo.optimize.python.config import search_options
from tests.support.search_calls import TRAIN, VAL, build, column

OPTIONS = {"hyper_opt": "grid", "verbose": False, "epochs": 2, "batch": 20, "lr": 0.03}
MODEL_FILE = """
from tests.support.search_calls import TRAIN, VAL, build

def get_model(width=2):
    return build(width)

get_datasets = lambda: (TRAIN, VAL)
get_model.parameter_range = {"width": [4, 2]}
get_model.costs = {"rows": lambda model: model[0].out_features, "unasked": lambda model: 1 / 0, "price": 3}
"""


def count_flops(model):
    with FlopCounterMode(display=False) as counter:
        model(torch.zeros(1, 8))
    return counter.get_total_flops()


def sum_weights(model):
    return model[0].weight.sum()


@pytest.mark.parametrize("options", [{"val_data": VAL}, {"n_fold": 2, "split_batches": True}])
def test_flops_are_one_of_several_objectives(options):
    objectives = {"objectives": ["flops", "val_loss"], "costs": {"flops": count_flops}}
    result = nnlo.search(build, {"width": [4, 2]}, TRAIN, **objectives, **options, **OPTIONS)
    assert column(result, "flops") == [2 * (8 * width + width * 2) for width in (4, 2)]
    assert (result.best_params, result.best_value) == ({"width": 2}, 40)


@pytest.mark.parametrize(("figure", "width"), [("rows", 2), ("rows,max", 4)])
def test_a_model_file_offers_costs_of_which_only_objectives_are_computed(figure, width, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("net.py").write_text(MODEL_FILE)
    config = SearchConfig(search_options(), {"model": "net.py", "epochs": 1, "figure_of_merit": figure}, None)
    plan = replace(config.build_plan(config.load_space(), verbose=False), folder=None, files=None)
    search = launch_search(None, None, plan, config.build_manager)
    assert (search.best.parameters, search.best.values) == ({"width": width}, (width,))


@pytest.mark.parametrize("options", [{"rank_by": "best", "epochs": 6}, {"pruner": "hyperband", "epochs": 3}])
def test_a_cost_is_that_of_the_weights_that_count(options):
    objectives = {"objectives": ["val_loss", "sum"], "costs": {"sum": sum_weights}}
    result = nnlo.search(build, {"width": [32, 2]}, TRAIN, VAL, **objectives, **OPTIONS | options)
    assert [row["sum"] for row in result.best_trials] == [
        sum_weights(result.load_model(row)).item() for row in result.best_trials
    ]


def test_a_cost_cannot_change_the_training():
    def meddle(model):
        assert not model.training
        model[0].weight.data.normal_()
        model.register_buffer("total_ops", torch.zeros(1))
        return 1

    def search(**options):
        def build_with_dropout(width):
            return nn.Sequential(*build(width), nn.Dropout())

        return nnlo.search(build_with_dropout, {"width": [4]}, TRAIN, VAL, split_batches=True, **options, **OPTIONS)

    result = search(costs={"ones": meddle})
    assert column(result, "ones") == [1]
    torch.testing.assert_close(result.best_model.state_dict(), search().best_model.state_dict(), atol=0, rtol=0)


def test_a_parameter_of_build_keeps_the_keyword():
    result = nnlo.search(lambda width, costs: build(width + costs), {"width": [4]}, TRAIN, VAL, costs=1, **OPTIONS)
    assert result.best_model[0].out_features == 5


@pytest.mark.parametrize(
    ("costs", "error", "said"),
    [
        (count_flops, OptionsError, "costs must be a dict of functions"),
        ({"seconds": count_flops}, OptionsError, "the cost 'seconds' has the name of a number that trials measure"),
        ({"pair": lambda model: (1, 2)}, TrainingError, "the cost 'pair' has returned a tuple: return one number"),
        ({"ratio": lambda model: 1 / 0}, TrainingError, "the cost 'ratio': ZeroDivisionError"),
    ],
)
def test_a_bad_cost_is_named(costs, error, said):
    with pytest.raises(error, match=said):
        nnlo.search(build, {"width": [4]}, TRAIN, VAL, costs=costs, **OPTIONS)
