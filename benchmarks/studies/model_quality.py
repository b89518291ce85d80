"""The score of a master and its workers against that of a plain loop, with the recipe of that loop.

    python benchmarks/studies/model_quality.py --source FOLDER_WITH_MNIST --out quality.jsonl
    python benchmarks/studies/model_quality.py --source FOLDER_WITH_MNIST --advice --models MLP --workers 8

A recipe is a model with its optimizer, rate and epochs. It trains in a plain loop, or in Keras' `fit`, and then with
nnlo on the virtual clock, from the same initial weights. GEM takes no optimizer, so it gets the settings that match it.
The data are 4,000 training and 2,000 test images of MNIST, pooled to 14 x 14 pixels, or scikit-learn's digits.

A row has the test accuracy in `eval()`, the accuracy once BatchNorm's statistics have been computed afresh from the
training data, and whether nnlo has warned. With `--advice`, a run that is told that it took too few steps is repeated
with each change that the warning advises. `--out` also gets the warnings and the loss of each step.

The script fails if a row misses a target. The table takes about a minute of one core, and 4 with `--advice`.
"""

from __future__ import annotations

import argparse
import ast
import json
import logging
import re
import sys
from collections.abc import Callable, Iterator
from functools import cache
from itertools import product
from pathlib import Path
from typing import Any, NamedTuple

import torch
from helpers.quick import parse_with_quick
from helpers.scaling_report import table
from helpers.virtual_training import COSTS, Losses
from torch import Tensor, nn
from torch.nn import functional
from torch.optim.swa_utils import update_bn

import nnlo
from nnlo.comm.virtual import VirtualWorld
from nnlo.data.prepare import digits, mnist

BATCH = 32
MOMENTUM = 0.9
MODES = ("default", "downpour", "easgd", "gem")
#: The most by which a score may differ from that with fresh statistics, unless the plain loop's differs more.
STATISTICS_GAP = 0.02
#: A run that ends this far below the plain loop needs a warning.
SILENT_GAP = 0.04
#: What the warning of too few steps advises: a keyword with its value, or a factor of the learning rate.
ADVICE = re.compile(r"(?:again|or) with (?P<text>(?P<name>\w+)=(?P<value>[\w']+)|(?P<factor>\d+) times)")

Samples = tuple[Tensor, Tensor]
Row = dict[str, Any]


def perceptron() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(196, 64), nn.ReLU(), nn.Linear(64, 10))


def cnn(norm: Callable[[int], nn.Module] = nn.Identity) -> nn.Module:
    first = nn.Conv2d(1, 8, 3), norm(8), nn.ReLU()
    second = nn.Conv2d(8, 16, 3, stride=2), norm(16), nn.ReLU()
    return nn.Sequential(*first, *second, nn.Flatten(), nn.Linear(400, 10))


def normalized_cnn() -> nn.Module:
    return cnn(nn.BatchNorm2d)


def keras_perceptron() -> nn.Module:
    import keras

    keras.utils.set_random_seed(torch.initial_seed())
    layers = keras.layers
    hidden = layers.Dense(64), layers.BatchNormalization(), layers.ReLU()
    return keras.Sequential([keras.Input((1, 14, 14)), layers.Flatten(), *hidden, layers.Dense(10)])


class Recipe(NamedTuple):
    """What a user would train in one process. The optimizer is Adam, or else SGD with momentum."""

    build: Callable[[], nn.Module]
    data: str
    is_adam: bool
    lr: float
    epochs: int

    @property
    def is_keras(self) -> bool:
        return self.build is keras_perceptron


RECIPES = {
    "MLP": Recipe(perceptron, "mnist", is_adam=True, lr=1e-4, epochs=5),
    "CNN": Recipe(cnn, "mnist", is_adam=False, lr=0.02, epochs=4),
    "CNN-BN": Recipe(normalized_cnn, "mnist", is_adam=True, lr=1e-3, epochs=3),
    "Keras-BN": Recipe(keras_perceptron, "mnist", is_adam=True, lr=1e-3, epochs=4),
    "digits": Recipe(perceptron, "digits", is_adam=True, lr=0.01, epochs=20),
}


@cache
def load(data: str, source: Path | None) -> tuple[Samples, Samples]:
    """The training samples and the test samples."""
    split = mnist.load(source) if data == "mnist" else digits.load()
    parts = []
    for part, most in zip(split, (4000, 2000), strict=True):
        arrays = part.arrays(0, most)
        images = torch.from_numpy(arrays["features"]).permute(0, 3, 1, 2)
        labels = torch.from_numpy(arrays["labels"]).argmax(1)
        parts.append((functional.avg_pool2d(images, 2).contiguous(), labels))
    return parts[0], parts[1]


def prepare(recipe: Recipe, seed: int) -> tuple[Any, torch.optim.Optimizer | None]:
    """The untrained model and its optimizer; a Keras model is compiled with it instead."""
    torch.manual_seed(seed)
    model: Any = recipe.build()
    if recipe.is_keras:
        import keras

        loss = keras.losses.SparseCategoricalCrossentropy(from_logits=True)
        model.compile(keras.optimizers.Adam(recipe.lr), loss)
        return model, None
    if recipe.is_adam:
        return model, torch.optim.Adam(model.parameters(), recipe.lr)
    return model, torch.optim.SGD(model.parameters(), recipe.lr, momentum=MOMENTUM)


def train_plainly(recipe: Recipe, samples: tuple[Samples, Samples], seed: int) -> Row:
    model, optimizer = prepare(recipe, seed)
    x, y = samples[0]
    if optimizer is None:
        model.fit(x.numpy(), y.numpy(), batch_size=BATCH, epochs=recipe.epochs, verbose=0)
        return score(recipe, model, samples)
    for _ in range(recipe.epochs):
        for rows in torch.randperm(len(x)).split(BATCH):
            optimizer.zero_grad()
            functional.cross_entropy(model(x[rows]), y[rows]).backward()
            optimizer.step()
    return score(recipe, model, samples)


def train(recipe: Recipe, samples: tuple[Samples, Samples], seed: int, mode: str, workers: int, **changes: Any) -> Row:
    """Train with nnlo; `changes` are further keywords of `fit`."""
    model, optimizer = prepare(recipe, seed)
    options: dict[str, Any] = {"epochs": recipe.epochs, "batch": BATCH, "seed": seed}
    if mode != "default":
        options["mode"] = mode
    if mode != "gem":
        options["optimizer"] = optimizer
    elif recipe.is_adam:  # GEM's momentum sums the gradients, and Adam's averages them
        options |= {"gem_adaptive": True, "gem_lr": recipe.lr * (1 - MOMENTUM)}
    else:
        options |= {"gem_lr": recipe.lr, "gem_momentum": MOMENTUM}
    losses = Losses()
    world = VirtualWorld(1 + workers, costs=COSTS, seed=seed)
    history = nnlo.fit(model, samples[0], comm=world, callbacks=[losses], verbose=False, **(options | changes))
    return score(recipe, model, samples) | {"warnings": history.get("warnings", []), "losses": losses.seen}


@torch.no_grad()
def score(recipe: Recipe, model: Any, samples: tuple[Samples, Samples]) -> Row:
    """The test accuracy of the model as it is, and with fresh statistics, which then stay in the model."""
    (train_x, _), (x, y) = samples

    def measure() -> float:
        return (model.eval()(x).argmax(1) == y).double().mean().item()

    accuracy = measure()
    if recipe.is_keras:
        for layer in model.layers:
            if hasattr(layer, "moving_mean"):
                layer.momentum = 0.0
        model(train_x, training=True)
    else:
        update_bn([train_x], model)
    return {"accuracy": accuracy, "fresh": measure()}


def measure_rows(name: str, seed: int, arguments: argparse.Namespace) -> Iterator[Row]:
    """The row of a recipe's plain loop, and then those of nnlo."""
    recipe = RECIPES[name]
    if arguments.quick:
        recipe = recipe._replace(data="digits", epochs=1)
    samples = load(recipe.data, arguments.source)
    plain = train_plainly(recipe, samples, seed)
    yield {"model": name, "seed": seed, "mode": "plain", "workers": 1, **plain}
    for mode, workers in product(arguments.modes, arguments.workers):
        row = {"model": name, "seed": seed, "mode": mode, "workers": workers}
        row |= train(recipe, samples, seed, mode, workers)
        row["misses"] = find_misses(row, plain)
        row["advised"] = {}
        for advice in ADVICE.finditer("\n".join(row["warnings"])) if arguments.advice else ():
            advised = recipe._replace(lr=recipe.lr * int(advice["factor"] or 1))
            change = {advice["name"]: ast.literal_eval(advice["value"])} if advice["name"] else {}
            row["advised"][advice["text"]] = train(advised, samples, seed, mode, workers, **change)["accuracy"]
        yield row


def find_misses(row: Row, plain: Row) -> list[str]:
    """The targets that a row misses."""
    misses = []
    if round(abs(row["accuracy"] - row["fresh"]), 6) > max(STATISTICS_GAP, abs(plain["accuracy"] - plain["fresh"])):
        misses.append("statistics")
    if round(plain["accuracy"] - row["accuracy"], 6) >= SILENT_GAP and not row["warnings"]:
        misses.append("no warning")
    return misses


def describe(row: Row) -> list[str]:
    """The cells of a row."""
    run = [str(row[key]) for key in ("model", "seed", "mode", "workers")]
    scores = [f"{row[key]:.3f}" for key in ("accuracy", "fresh")]
    warned = "yes" if row.get("warnings") else "no"
    advised = ", ".join(f"{text}: {accuracy:.3f}" for text, accuracy in row.get("advised", {}).items())
    return [*run, *scores, warned, advised, ", ".join(row.get("misses", []))]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--source", type=Path, help="folder of MNIST's IDX files")
    parser.add_argument("--models", nargs="+", choices=RECIPES, default=list(RECIPES))
    parser.add_argument("--modes", nargs="+", choices=MODES, default=list(MODES))
    parser.add_argument("--workers", nargs="+", type=int, default=[2, 4, 8])
    parser.add_argument("--seeds", nargs="+", type=int, default=[0])
    parser.add_argument("--advice", action="store_true", help="also train with each change that a warning advises")
    parser.add_argument("--out", type=Path, help="file to which each row is appended, as a line of JSON")
    arguments = parse_with_quick(parser, models=["CNN-BN"], workers=[2], advice=True)
    torch.set_num_threads(1)
    logging.getLogger("nnlo").addHandler(logging.NullHandler())  # the rows have the warnings

    rows = []
    for name, seed in product(arguments.models, arguments.seeds):
        for row in measure_rows(name, seed, arguments):
            rows.append(row)
            if arguments.out:
                with arguments.out.open("a") as file:
                    print(json.dumps(row), file=file)
    head = ["model", "seed", "mode", "workers", "accuracy", "fresh statistics", "warned", "with the advice", "misses"]
    print(table(head, [describe(row) for row in rows]))
    if not arguments.quick and any(row.get("misses") for row in rows):
        sys.exit("some rows miss a target")


if __name__ == "__main__":
    main()
