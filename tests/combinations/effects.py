"""Whether an option that is accepted has an effect: the same training with it and without it."""

from __future__ import annotations

import logging
import re
import tempfile
from contextlib import contextmanager
from logging.handlers import BufferingHandler
from pathlib import Path

import torch

from nnlo.algos import MODES
from nnlo.errors import DataError, OptionsError
from nnlo.logs import LOG
from nnlo.training.config.core import DataArguments, option_names
from nnlo.training.config.reading import DataLoadingArguments
from tests.combinations.cases import CHANGING, COMPANIONS, NEUTRAL, SOURCES, WHOLE_BATCH, modes_with_option
from tests.combinations.oracles import make_world
from tests.combinations.problems import Problem

#: Neutral options that show in the history or in the files of a run.
OBSERVED = (
    *("metrics", "validate_every", "model_accuracy", "worker_accuracy", "pairwise", "count_usages", "log_every"),
    *("checkpoint", "keep_best", "record", "timeline", "csv", "jsonl", "save_best", "snapshots_per_epoch"),
    "validation_freq",
)
#: What a training needs for an option to matter, besides its companions.
_CIRCUMSTANCES = {
    "scale": {"ranks": 9, "batch": 2},
    "pipeline": {"batch": 2},
    "seed": {"net": "dropout"},
    "micro_batch": {"net": "dropout"},
    "collate_whole": {"gather_loss": False},  # else the trial of parts chooses it
    "early_stopping": {"epochs": 4, "callback": "worsen"},
    "min_delta": {"epochs": 4, "early_stopping": "loss,<,1"},
    "target_metric": {"epochs": 4},
    "rand_zero": {"net": "experts"},
    "zero": {"net": "experts"},
    "graph": {"ranks": 5},
    "graph_p": {"ranks": 5},
    "graph_seed": {"ranks": 5},
    "graph_count": {"ranks": 5},
    "choco_gamma": {"compress": "sign"},
    "cycle_data": {"mode": "local", "sync_every": 4},
    "n_masters": {"ranks": 5},
    "n_processes": {"ranks": 5},
}


def list_settings(name, is_thorough):
    """Where to try an option: on each kind of data, or in each mode. Unless `is_thorough`, in one of each kind."""
    if name in WHOLE_BATCH:
        sources = SOURCES if is_thorough else ("files", "loader")
        streams = ("stream", "generator") if name == "collate_whole" else ()  # which are collated whole anyway
        settings = [{"mode": "allreduce", "source": source} for source in sources if source not in streams]
        return settings + [{"mode": mode} for mode in (MODES if is_thorough else ("downpour",))]
    if name in option_names(DataArguments) | option_names(DataLoadingArguments):
        return [{"source": source} for source in (SOURCES if is_thorough else ("files", "arrays", "generator"))]
    if modes := modes_with_option(name):
        return [{"mode": mode} for mode in (modes if is_thorough else modes[-1:])]
    return [{"mode": mode} for mode in (MODES if is_thorough else ("downpour", "local", "dsgd"))]


def list_ignored(is_thorough=False):
    """The options that change nothing in a setting, and are neither refused nor warned of, with the setting."""
    ignored = []
    baselines = {}
    for name in (*CHANGING, *OBSERVED):
        for setting in list_settings(name, is_thorough):
            case = {"ranks": 4, "batch": 5} | COMPANIONS.get(name, {}) | _CIRCUMSTANCES.get(name, {}) | setting
            try:
                if repr(case) not in baselines:
                    baselines[repr(case)] = _observe(case)
                weights, traces, _ = baselines[repr(case)]
                results = (_observe(case | {name: value}) for value in (CHANGING | NEUTRAL)[name])
                has_effect = any(
                    re.search(rf"`{name}`|\b{name}=", warnings)
                    or not torch.equal(weights, other_weights)
                    or (name in OBSERVED and traces != other_traces)
                    for other_weights, other_traces, warnings in results
                )
            except (OptionsError, DataError):
                continue
            if not has_effect:
                ignored.append((name, setting))
                print(name, "is ignored with", setting, flush=True)
    return ignored


def _observe(case):
    """The weights of a training, the names of its files and of all in its history, and its warnings."""
    with tempfile.TemporaryDirectory() as folder, _collect_warnings() as records:
        problem = Problem(case, folder)
        problem.write_files()
        model, history = problem.fit(make_world(problem.case), trial_name="t" if "output" in case else None)
        files = sorted(str(path.relative_to(folder)) for path in Path(folder).rglob("*"))
        warnings = "\n".join(record.getMessage() for record in records)
    del history["arguments"]
    weights = torch.nn.utils.parameters_to_vector(model.parameters())
    return weights, (files, _outline(history)), warnings


def _outline(value):
    if isinstance(value, dict):
        return {name: _outline(item) for name, item in value.items()}
    return [_outline(item) for item in value] if isinstance(value, list) else value is None


@contextmanager
def _collect_warnings():
    handler = BufferingHandler(1000)
    handler.setLevel(logging.WARNING)
    LOG.addHandler(handler)
    try:
        yield handler.buffer
    finally:
        LOG.removeHandler(handler)
