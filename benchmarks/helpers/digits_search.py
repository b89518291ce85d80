"""Searches on a real task, one trial at a time: scikit-learn's MLP on the handwritten digits that it bundles.

A trial trains for 4 epochs on the first 300 images, and its cost is the cross-entropy on the other 1,497. Unlike the
test functions, this cost is rough, and depends on whole numbers and choices too.
"""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from functools import cache
from statistics import median
from typing import Any

from sklearn.datasets import load_digits
from sklearn.exceptions import ConvergenceWarning
from sklearn.metrics import log_loss
from sklearn.neural_network import MLPClassifier

from helpers.search_functions import Array
from helpers.searches import make_searcher
from nnlo.optimize.searchers import Observation
from nnlo.optimize.space_file import parse_space
from nnlo.optimize.trial import Parameters

EPOCHS = 4
TRAINING_ROWS = 300
#: The table also has the best cost after this many trials.
EARLY = 15
SPACE = parse_space(
    {
        "lr": (1e-4, 1.0, "log"),
        "decay": (1e-6, 1.0, "log"),
        "batch": (8, 256, "log"),
        "width": (8, 256, "log"),
        "depth": (1, 3),
        "activation": ["relu", "tanh", "logistic"],
        "solver": ["adam", "sgd"],
    }
)


@cache
def read_digits() -> tuple[Array, Array]:
    images, labels = load_digits(return_X_y=True)
    return images / 16, labels


def validation_loss(point: Parameters) -> float:
    images, labels = read_digits()
    model = MLPClassifier(
        (point["width"],) * point["depth"],
        point["activation"],
        solver=point["solver"],
        alpha=point["decay"],
        batch_size=point["batch"],
        learning_rate_init=point["lr"],
        max_iter=EPOCHS,
        random_state=0,
    )
    with warnings.catch_warnings(action="ignore", category=ConvergenceWarning):
        model.fit(images[:TRAINING_ROWS], labels[:TRAINING_ROWS])
    return float(log_loss(labels[TRAINING_ROWS:], model.predict_proba(images[TRAINING_ROWS:])))


def measure(name: str, trials: int, seed: int) -> dict[str, Any]:
    searcher = make_searcher(name, SPACE, seed, trials)
    ended: list[Observation] = []
    for number in range(trials):
        point = searcher.choose(number, ended, [])
        ended.append(Observation(number, point, number, validation_loss(point)))
    return {"searcher": name, "seed": seed, "costs": [trial.cost for trial in ended]}


def table(rows: Sequence[dict[str, Any]]) -> str:
    """The best validation loss early and at the end: its median over the seeds, and its range."""
    trials = len(rows[0]["costs"])
    counts = sorted({min(EARLY, trials), trials})
    lines = [f"| | {' | '.join(f'after {count} trials' for count in counts)} |", "| --- |" + " --- |" * len(counts)]
    for name in dict.fromkeys(row["searcher"] for row in rows):
        cells = []
        for count in counts:
            best = [min(row["costs"][:count]) for row in rows if row["searcher"] == name]
            cells.append(f"{median(best):.2f} ({min(best):.2f} to {max(best):.2f})")
        lines.append(f"| {name} | {' | '.join(cells)} |")
    return "\n".join(lines)
