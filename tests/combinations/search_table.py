"""The everyday choices of a search, and few rows among which each pair of choices occurs."""

from __future__ import annotations

import random
from itertools import combinations

CHOICES = {
    "method": ("bayesian", "random", "grid", "genetic", "tpe", "cmaes", "nsga2"),
    "pruner": ("none", "median", "asha", "hyperband"),
    "folds": ("none", "samples", "files"),
    "ranks": ("one_process", "single_ranks", "server", "asynchronous_server", "split_batches"),
    "data": ("lists", "train_split", "get_datasets", "subclass"),
    "model": ("torch", "keras", "keras_without_input"),
    "target": ("none", "metric", "objective"),
    "interface": ("driver", "python"),
    "tests": (False, True),
    "stops_early": (False, True),
    "validation_freq": (1, 2),
    "resumes": (False, True),
}
_FOLDS = [("folds", value) for value in CHOICES["folds"][1:]]
#: The pairs that a search refuses, each with words of its message. A row with such a pair would test no other pair.
REFUSED = {
    **{(("pruner", pruner), folds): "drop it, or --n-fold" for pruner in CHOICES["pruner"][1:] for folds in _FOLDS},
    **{(folds, ("data", "train_split")): "drop --train-split" for folds in _FOLDS},
    (("folds", "files"), ("data", "get_datasets")): "give --fold-by samples",
}
#: The row to which a test of a single pair adds that pair.
PLAIN_ROW = {name: values[0] for name, values in CHOICES.items()}
#: Each row is the best of so many attempts.
_ATTEMPTS = 8


def make_table(seed=0):
    """Rows that cover all pairs that are not refused. Each adds as many missing pairs as a greedy choice finds."""
    rng = random.Random(seed)
    choices = [(name, value) for name, values in CHOICES.items() for value in values]
    pairs = [pair for pair in combinations(choices, 2) if pair[0][0] != pair[1][0] and pair not in REFUSED]
    missing = set(map(frozenset, pairs))
    rows = []
    for pair in pairs:
        if frozenset(pair) in missing:
            attempts = [_complete_row(dict(pair), missing, rng) for _ in range(_ATTEMPTS)]
            row = max(attempts, key=lambda row: len(_list_pairs(row) & missing))
            missing -= _list_pairs(row)
            rows.append({name: row[name] for name in CHOICES})
    return rows


def _complete_row(row, missing, rng):
    refused = set(map(frozenset, REFUSED))
    for name in rng.sample(list(CHOICES), len(CHOICES)):
        if name in row:
            continue
        gains = {}
        for value in rng.sample(CHOICES[name], len(CHOICES[name])):
            added = {frozenset([(name, value), other]) for other in row.items()}
            if not added & refused:
                gains[value] = len(added & missing)
        row[name] = max(gains, key=gains.get)
    return row


def _list_pairs(row):
    return set(map(frozenset, combinations(row.items(), 2)))


def name_row(row):
    """The id of a row's test: its choices, without those that are switched off."""
    words = []
    for name, value in row.items():
        if value is True:
            words.append(name)
        elif value not in ("none", False, 1):
            words.append(f"{name}={value}" if name in ("folds", "target", "validation_freq") else value)
    return "-".join(words)


TABLE = make_table()
