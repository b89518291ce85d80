"""Conditions, steps, choices of any type and first points: in every searcher, the table and the plots."""

from __future__ import annotations

import csv
import itertools
import json
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn

import nnlo
from nnlo.errors import OptionsError
from nnlo.optimize.objective import FigureOfMerit
from nnlo.optimize.plots import View
from nnlo.optimize.plots.dependence import partial_dependences
from nnlo.optimize.plots.parallel import UNUSED
from nnlo.optimize.results import write_results
from nnlo.optimize.searchers.base import point_key
from nnlo.optimize.searchers.simple import GridSearcher
from nnlo.optimize.space import Categorical, Integer, Real
from nnlo.optimize.space_file import as_space, read_points, read_space, space_from_json
from nnlo.optimize.trial import Status, Trial
from tests.support.search_plots import figure_of, lines_of
from tests.support.searching import SEARCHER_CASES, make_searcher, points, search

TREE = as_space(
    {
        "nesterov": {"choices": [False, True], "when": {"momentum": 0.9}},
        "optimizer": ["adam", "sgd", "rmsprop"],
        "momentum": {"choices": [0, 0.9], "when": {"optimizer": ["sgd", "rmsprop"]}},
        "layers": {"choices": [[8, 8], [16]], "when": {"optimizer": "adam"}},
        "width": {"low": 4, "high": 9, "step": 4, "when": {"layers": [8, 8]}},
    }
)
ALL_POINTS = [
    {"optimizer": "adam", "layers": [8, 8], "width": 4},
    {"optimizer": "adam", "layers": [8, 8], "width": 8},
    {"optimizer": "adam", "layers": [16]},
    *(
        {"optimizer": optimizer, **rest}
        for optimizer in ("sgd", "rmsprop")
        for rest in ({"momentum": 0}, {"momentum": 0.9, "nesterov": False}, {"momentum": 0.9, "nesterov": True})
    ),
]
table = pytest.mark.parametrize(("name", "settings"), SEARCHER_CASES)


@pytest.mark.sampled(1)
@table
def test_every_point_is_tried_once_and_the_given_ones_first(name, settings):
    searcher = make_searcher(name, settings, TREE, 9)
    searcher.try_first(read_points("optimizer=rmsprop,momentum=0;nesterov=true", TREE))
    tried = points(search(searcher, lambda point: float(len(point)), 9))
    assert tried[:2] == [
        {"optimizer": "rmsprop", "momentum": 0},
        {"optimizer": "sgd", "momentum": 0.9, "nesterov": True},
    ]
    assert sorted(map(point_key, tried)) == sorted(map(point_key, ALL_POINTS))


def test_the_size_is_the_number_of_distinct_points_and_a_record_has_all_of_a_space():
    assert TREE.size == len(ALL_POINTS)
    assert space_from_json(json.loads(json.dumps(TREE.recorded()))).recorded() == TREE.recorded()
    flags = {f"has_{k}": [False, True] for k in range(30)}
    sizes = {f"size_{k}": {"choices": [1, 2], "when": {f"has_{k}": True}} for k in range(30)}
    assert as_space(dict(itertools.chain(*zip(flags.items(), sizes.items(), strict=True)))).size == 3**30


def test_a_first_point_beside_the_grid_adds_a_trial():
    grid = GridSearcher(as_space({"x": (0.0, 1.0)}), 0, 10, points=3)
    grid.try_first([{"x": 0.5}, {"x": 0.25}])
    assert [grid.choose(number, [], [])["x"] for number in range(grid.trials)] == [0.5, 0.25, 0.0, 1.0]


@pytest.mark.slow
def test_the_bayesian_search_finds_the_minimum_of_a_branch():
    space = as_space({"kind": ["a", "b"], "x": (0.0, 1.0), "y": {"low": 0.0, "high": 1.0, "when": {"kind": "b"}}})

    def cost(point):
        return (point["x"] - 0.3) ** 2 + (point["y"] - 0.8) ** 2 if "y" in point else 0.3 + point["x"] ** 2

    assert min(map(cost, points(search(make_searcher("bayesian", {}, space, 18), cost, 18, blocks=1)))) < 1e-3


def test_the_forms_of_python():
    space = as_space(
        {
            "depth": (1, np.int64(4)),
            "lr": (1e-4, 1e-1, "log"),
            "batch": (8, 512, "log"),
            "dropout": (0, 0.55, 0.1),
            "width": range(16, 70, 16),
            "decay": {"type": "loguniform", "low": 1e-6, "high": 1},
            "heads": {"type": "int", "low": 1, "high": 8},
            "seed": np.arange(2),
        }
    )
    assert space.dimensions == (
        Integer("depth", 1, 4),
        Real("lr", 1e-4, 1e-1, True),
        Integer("batch", 8, 512, True),
        Real("dropout", 0, 0.5, step=0.1),
        Integer("width", 16, 64, step=16),
        Real("decay", 1e-6, 1, True),
        Integer("heads", 1, 8),
        Categorical("seed", (0, 1)),
    )


@pytest.mark.parametrize(
    ("dimension", "wanted"),
    [(Real("x", 0, 0.55, step=0.1), [0.0, 0.1, 0.2, 0.3, 0.4, 0.5]), (Integer("x", -3, 13, step=3), range(-3, 13, 3))],
)
def test_the_values_of_a_range_with_a_step_are_equally_likely(dimension, wanted):
    drawn = [dimension.from_unit((k + 0.5) / 12) for k in range(12)]
    assert repr(drawn) == repr(sorted([*wanted, *wanted]))
    assert [dimension.to_unit(value) for value in wanted] == pytest.approx([(k + 0.5) / 6 for k in range(6)])
    assert dimension.grid(9) == list(wanted) and dimension.grid(2) == [wanted[0], wanted[-1]]


def test_a_trial_gets_its_own_copy_of_the_choice_that_was_given():
    functions = [lambda x: x, lambda x: -x]
    choices = [[8, 8], (3, 3), {0: 1.5}, None, True, nn.ReLU, *functions]
    space = as_space({"x": choices, "y": {"choices": [partial(functions[0], 1)], "when": {"x": functions[1]}}})
    stored = json.loads(json.dumps(space.dimensions[0].values))
    assert stored == [[8, 8], [3, 3], {"0": 1.5}, None, True, "ReLU", "<lambda>", "<lambda> #8"]
    assert space.conditions["y"] == {"x": ["<lambda> #8"]} and space.dimensions[1].values == ("<lambda>(1)",)
    assert Categorical("x", (object(), object())).values == ("object", "object #2")
    space.decode({"x": [8, 8]})["x"].append(10)
    assert [space.decode({"x": value})["x"] for value in stored] == [[8, 8], *choices[1:]]


@pytest.mark.parametrize(
    ("space", "said"),
    [
        ({"x": (32, 64, 128)}, "not (32, 64, 128): write choices as a list"),
        ({"x": ("sgd", "adam")}, "write choices as a list"),
        ({"x": (0, 1, 0)}, "x: step must be above 0 and at most high - low, 1, not 0"),
        ({"x": {"low": 1, "high": 8, "step": 2, "log": True}}, "x: log and step exclude each other"),
        ({"x": {"choices": [1], "when": "sgd"}}, "x: write a condition as when: {optimizer: sgd}"),
        ({"x": {"choices": [1], "when": {"y": 1}}}, "x: its condition names y, which is not searched"),
        ({"x": {"choices": [1], "when": {"y": "c"}}, "y": ["a"]}, "x: in its condition, y must be one of 'a', not 'c'"),
        ({"x": {"choices": [1], "when": {"y": 0.5}}, "y": (0.0, 1.0)}, "x: y has too many values for a condition"),
        ({"x": {"choices": [1], "when": {"y": 1}}, "y": {"choices": [1], "when": {"x": 1}}}, "(x -> y -> x): drop"),
        (
            {"x": [1, 2], "y": {"choices": [1], "when": {"x": 1}}, "z": {"choices": [1], "when": {"x": 2, "y": 1}}},
            "z: no value of x meets its conditions",
        ),
    ],
)
def test_bad_spaces(space, said):
    with pytest.raises(OptionsError) as refused:
        as_space(space)
    assert said in str(refused.value)


def test_files_of_a_space_and_of_points(tmp_path):
    (tmp_path / "space.yaml").write_text(
        "layers: [[64, 64], [128], null]\nlr: {low: 0, high: 1, step: 25e-2, when: {layers: [[128], null]}}"
    )
    (tmp_path / "points.yaml").write_text("- {learning-rate: 1}\n- layers: [64, 64]")
    space = read_space(tmp_path / "space.yaml")
    assert space.size == 11
    wanted = [{"layers": [128], "lr": 1.0}, {"layers": [64, 64]}]
    for given in (tmp_path / "points.yaml", json.dumps(wanted), wanted):
        assert repr(read_points(given, space)) == repr(wanted)


@pytest.mark.parametrize(
    ("given", "said"),
    [
        ("depth=3", ": depth is not searched: the search is over nesterov, optimizer"),
        ("width=6", ": width must be 4 plus a multiple of 4, not 6"),
        ("optimizer=adam,momentum=0.9", ": momentum is not used with optimizer adam: drop it"),
        ("width=4,momentum=0.9", ": momentum is not used with optimizer adam: drop it"),
        ([0.1], ": a point is a mapping"),
        ("missing.yaml", " missing.yaml: No such file"),
    ],
)
def test_bad_points(given, said):
    with pytest.raises(OptionsError) as refused:
        read_points(given, TREE)
    assert str(refused.value).startswith(f"--points-to-evaluate{said}")


class OwnAdam(torch.optim.Adam):
    pass


@pytest.mark.slow
@pytest.mark.parametrize(("mode", "adam"), [("downpour", OwnAdam), ("local", "adam")])
def test_each_optimizer_trains_with_the_settings_that_it_has(mode, adam):
    x = torch.linspace(-1, 1, 8).reshape(4, 2)
    y = x.sum(1, keepdim=True)

    def build():
        model = nn.Linear(2, 1, bias=False)
        nn.init.constant_(model.weight, 0.1)
        return model

    def train(optimizer, **settings):
        model = build()
        step = optimizer(model.parameters(), lr=0.1, **settings)
        for _ in range(4):
            step.zero_grad()
            nn.functional.mse_loss(model(x), y).backward()
            step.step()
        return nn.functional.mse_loss(model(x), y).item()

    space = {"optimizer": ["sgd", adam], "momentum": [0.5], "betas": [(0.1, 0.2)], "eps": [0.5]}
    options = {"loss": "mse", "lr": 0.1, "batch": 4, "epochs": 4, "mode": mode, "hyper_opt": "grid"}
    result = nnlo.search(build, space, (x, y), (x, y), trials=2, **options)
    found = {(trial["momentum"], trial["eps"]): trial["value"] for trial in result.trials}
    wanted = {(0.5, None): train(torch.optim.SGD, momentum=0.5), (None, 0.5): train(OwnAdam, betas=(0.1, 0.2), eps=0.5)}
    assert found == pytest.approx(wanted, rel=1e-4)


def test_an_unused_parameter_is_empty_in_the_table_and_absent_from_its_axis(tmp_path):
    space = as_space({"kind": [None, [1, 2]], "x": {"low": 0.0, "high": 1.0, "when": {"kind": None}}})
    trials = [Trial(k, {"kind": None, "x": k / 11}, Status.DONE, figure=2.0 + k % 2 / 100) for k in range(12)]
    trials += [Trial(k, {"kind": [1, 2]}, Status.DONE, figure=1.0) for k in range(12, 24)]
    with write_results(tmp_path, trials, space.names, FigureOfMerit.of()).open() as file:
        rows = [(row["kind"], row["x"]) for row in csv.DictReader(file)]
    assert rows[11:13] == [("[1, 2]", ""), ("None", "0.0")]

    view = View(trials, [], {one.pop("name"): one for one in space.recorded()}, FigureOfMerit.of(), "search")
    curves = partial_dependences(view)
    assert curves["kind"].figures == pytest.approx([2.005, 1.0], abs=0.01)
    assert min(curves["x"].figures) > 1.99
    dots = lines_of(figure_of("dependence.png", view).axes[1])["done (24)"]
    assert [place for place, _ in dots] == [k / 11 for k in range(12)]
    assert lines_of(figure_of("parallel.png", view).axes[0])[view.best_label][1] == (1, UNUSED)
