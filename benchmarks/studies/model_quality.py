"""The score of a master and its workers against that of a plain loop, with the recipe of that loop.

    python benchmarks/studies/model_quality.py --source FOLDER_WITH_MNIST --out quality.jsonl
    python benchmarks/studies/model_quality.py --source FOLDER_WITH_MNIST --modes default --models attention

A recipe is a model with its optimizer, rate and epochs. It trains in a plain loop, and then with nnlo on the virtual
clock, from the same initial weights and with the same seeded loader. GEM takes no optimizer, so it gets the settings
that match the recipe. DANA takes only SGD, so it has no rows for the recipes with Adam. Each model also trains without
a rate: nnlo then gets no optimizer, and the plain loop has Adam with its defaults.
The data are 4,000 training and 2,000 test images of MNIST, pooled to 14 x 14 pixels, or scikit-learn's digits.

A row has the test accuracy in `eval()`, the accuracy once BatchNorm's statistics have been computed afresh from the
training data, and whether nnlo has warned. `--out` also gets the warnings. The script fails if a row misses a target.
"""

from __future__ import annotations

import argparse
import json
import logging
import sys
from collections.abc import Callable, Iterator
from functools import cache
from itertools import product
from pathlib import Path
from typing import Any, NamedTuple

import torch
from helpers.quick import parse_with_quick
from helpers.scaling_report import table
from helpers.virtual_training import COSTS
from torch import Tensor, nn
from torch.nn import functional
from torch.optim.swa_utils import update_bn
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from nnlo.comm.virtual import VirtualWorld
from nnlo.data.prepare import digits, mnist

BATCH = 32
MOMENTUM = 0.9
ADAM_LR = 1e-3
RATES = ("given", "none")
MODES = ("default", "downpour", "easgd", "gem", "dana")
#: The most by which a score may differ from that with fresh statistics, unless the plain loop's differs more.
STATISTICS_GAP = 0.02
#: The most by which the default's score may differ from the plain loop's.
DEFAULT_GAP = 0.02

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


class Attention(nn.Module):
    """One encoder layer, whose tokens are the rows of an image."""

    def __init__(self, rows: int = 14, width: int = 32) -> None:
        super().__init__()
        self.embedding = nn.Linear(rows, width)
        self.positions = nn.Parameter(torch.randn(rows, width))
        self.encoder = nn.TransformerEncoderLayer(width, 2, 2 * width, dropout=0.0, batch_first=True)
        self.head = nn.Linear(width, 10)

    def forward(self, images: Tensor) -> Tensor:
        tokens = self.embedding(images[:, 0]) + self.positions
        return self.head(self.encoder(tokens).mean(1))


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
    lr: float | None
    epochs: int

    @property
    def is_keras(self) -> bool:
        return self.build is keras_perceptron


RECIPES = {
    "MLP": Recipe(perceptron, "mnist", is_adam=True, lr=1e-4, epochs=5),
    "CNN": Recipe(cnn, "mnist", is_adam=False, lr=0.02, epochs=4),
    "CNN-BN-SGD": Recipe(normalized_cnn, "mnist", is_adam=False, lr=0.05, epochs=3),
    "MLP-SGD": Recipe(perceptron, "mnist", is_adam=False, lr=0.05, epochs=3),
    "CNN-BN": Recipe(normalized_cnn, "mnist", is_adam=True, lr=1e-3, epochs=3),
    "attention": Recipe(Attention, "mnist", is_adam=True, lr=3e-3, epochs=3),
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
        model.compile(keras.optimizers.Adam(recipe.lr) if recipe.lr else "adam", loss)
        return model, None
    if recipe.is_adam:
        return model, torch.optim.Adam(model.parameters(), recipe.lr or ADAM_LR)
    return model, torch.optim.SGD(model.parameters(), recipe.lr, momentum=MOMENTUM)


def make_loader(samples: Samples, seed: int) -> DataLoader:
    """With a seeded generator, the default gets the plain loop's batches, so the shuffling does not blur the result."""
    generator = torch.Generator().manual_seed(seed)
    return DataLoader(TensorDataset(*samples), BATCH, shuffle=True, generator=generator)


def train_plainly(recipe: Recipe, samples: tuple[Samples, Samples], seed: int) -> Row:
    model, optimizer = prepare(recipe, seed)
    loader = make_loader(samples[0], seed)
    for _ in range(recipe.epochs):
        for x, y in loader:
            if optimizer is None:
                model.train_on_batch(x, y)
                continue
            optimizer.zero_grad()
            functional.cross_entropy(model(x), y).backward()
            optimizer.step()
    return score(recipe, model, samples)


def describe_optimizer(recipe: Recipe, optimizer: torch.optim.Optimizer | None, mode: str) -> dict[str, Any]:
    """The keywords by which `fit` gets the recipe's optimizer."""
    if recipe.lr is None:
        return {}
    if mode != "gem":
        return {"optimizer": optimizer}
    if recipe.is_adam:  # GEM's momentum sums the gradients, and Adam's averages them
        return {"gem_adaptive": True, "gem_lr": recipe.lr * (1 - MOMENTUM)}
    return {"gem_lr": recipe.lr, "gem_momentum": MOMENTUM}


def train(recipe: Recipe, samples: tuple[Samples, Samples], seed: int, mode: str, workers: int) -> Row:
    model, optimizer = prepare(recipe, seed)
    options = {"epochs": recipe.epochs, "seed": seed, **describe_optimizer(recipe, optimizer, mode)}
    if mode != "default":
        options["mode"] = mode
    world = VirtualWorld(1 + workers, costs=COSTS, seed=seed)
    history = nnlo.fit(model, make_loader(samples[0], seed), comm=world, verbose=False, **options)
    return score(recipe, model, samples) | {"warnings": history.get("warnings", [])}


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


def measure_rows(name: str, rate: str, seed: int, arguments: argparse.Namespace) -> Iterator[Row]:
    """The row of a recipe's plain loop, and then those of nnlo."""
    recipe = RECIPES[name]
    if rate == "none":
        recipe = recipe._replace(is_adam=True, lr=None)
    if arguments.quick:
        recipe = recipe._replace(data="digits", epochs=1)
    samples = load(recipe.data, arguments.source)
    plain = train_plainly(recipe, samples, seed)
    yield {"model": name, "rate": rate, "seed": seed, "mode": "plain", "workers": 1, **plain}
    for mode, workers in product(arguments.modes, arguments.workers):
        if mode == "dana" and recipe.is_adam:
            continue
        row = {"model": name, "rate": rate, "seed": seed, "mode": mode, "workers": workers}
        row |= train(recipe, samples, seed, mode, workers)
        row["misses"] = find_misses(row, plain)
        yield row


def find_misses(row: Row, plain: Row) -> list[str]:
    """The targets that a row misses."""
    misses = []
    if round(abs(row["accuracy"] - row["fresh"]), 6) > max(STATISTICS_GAP, abs(plain["accuracy"] - plain["fresh"])):
        misses.append("statistics")
    if row["mode"] == "default" and round(abs(row["accuracy"] - plain["accuracy"]), 6) > DEFAULT_GAP:
        misses.append("accuracy")
    return misses


def describe(row: Row) -> list[str]:
    """The cells of a row."""
    run = [str(row[key]) for key in ("model", "rate", "seed", "mode", "workers")]
    scores = [f"{row[key]:.3f}" for key in ("accuracy", "fresh")]
    warned = "yes" if row.get("warnings") else "no"
    return [*run, *scores, warned, ", ".join(row.get("misses", []))]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--source", type=Path, help="folder of MNIST's IDX files")
    parser.add_argument("--models", nargs="+", choices=RECIPES, default=list(RECIPES))
    parser.add_argument("--rates", nargs="+", choices=RATES, default=list(RATES))
    parser.add_argument("--modes", nargs="+", choices=MODES, default=list(MODES))
    parser.add_argument("--workers", nargs="+", type=int, default=[2, 4, 8, 16])
    parser.add_argument("--seeds", nargs="+", type=int, default=[0])
    parser.add_argument("--out", type=Path, help="file to which each row is appended, as a line of JSON")
    arguments = parse_with_quick(parser, models=["CNN-BN"], rates=["given"], workers=[2])
    torch.set_num_threads(1)
    logging.getLogger("nnlo").addHandler(logging.NullHandler())  # the rows have the warnings

    rows = []
    for name, rate, seed in product(arguments.models, arguments.rates, arguments.seeds):
        for row in measure_rows(name, rate, seed, arguments):
            rows.append(row)
            if arguments.out:
                with arguments.out.open("a") as file:
                    print(json.dumps(row), file=file)
    head = ["model", "rate", "seed", "mode", "workers", "accuracy", "fresh statistics", "warned", "misses"]
    print(table(head, [describe(row) for row in rows]))
    if not arguments.quick and any(row.get("misses") for row in rows):
        sys.exit("some rows miss a target")


if __name__ == "__main__":
    main()
