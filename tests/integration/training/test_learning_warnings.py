"""Settings that train badly get a warning before training."""

import pytest
import torch
from torch import nn

import nnlo
from nnlo.comm.virtual import VirtualWorld

MOMENTUM = {"optimizer": "sgd", "lr": 0.05, "momentum": 0.9}
DILOCO = {"mode": "local", "optimizer": "adamw", "outer_lr": 0.7, "outer_momentum": 0.9, "nesterov_outer": True}


def said(caplog, words):
    return [message for message in caplog.messages if words in message]


def fit_briefly(workers, **options):
    data = torch.randn(16, 2), torch.arange(16) % 2
    options = {"batch": 2, "epochs": 1, "mode": "downpour", **options}
    nnlo.fit(nn.Linear(2, 2), data, comm=VirtualWorld(1 + workers), verbose=False, **options)


@pytest.mark.sampled(5)
@pytest.mark.parametrize(
    ("workers", "options", "cure"),
    [
        (2, MOMENTUM, "leave out mode='downpour'"),
        (4, {"optimizer": lambda model: torch.optim.SGD(model.parameters(), 0.1, 0.9)}, "leave out mode='downpour'"),
        (4, {**MOMENTUM, "pipeline": True}, "leave out mode='downpour' and `pipeline`"),
        (7, {"optimizer": "adamw", "lr": 0.01}, "leave out mode='downpour'"),
        (8, {"optimizer": "adam", "lr": 0.001}, "leave out mode='downpour'"),
        (1, MOMENTUM, None),
        (4, {**MOMENTUM, "synchronous": True}, None),
        (4, {**MOMENTUM, "mode": None}, None),
        (4, {**MOMENTUM, "staleness": "inverse-plus-one"}, None),
        (7, {"optimizer": "sgd", "lr": 0.1}, None),
        (7, {"optimizer": "adam", "lr": 0.002}, None),
    ],
)
def test_stale_gradients_with_momentum_get_one_line(workers, options, cure, caplog):
    fit_briefly(workers, **options)
    cures = [f"{cure}, so that the workers take the steps of one process"] if cure else []
    if cure and options["optimizer"] not in ("adam", "adamw"):
        cures[0] += "; or give mode='dana', which is asynchronous too and bears more staleness"
    assert [line.rpartition(": ")[2] for line in said(caplog, "staleness")] == cures


@pytest.mark.parametrize(
    ("options", "is_named"),
    [
        (MOMENTUM, True),
        ({"optimizer": lambda model: torch.optim.SGD(model.parameters(), 0.1, 0.9)}, True),
        ({**MOMENTUM, "optimizer_params": {"dampening": 0.5}}, False),
        ({**MOMENTUM, "optimizer": "rmsprop"}, False),
        ({"optimizer": "adam", "lr": 0.01}, False),
    ],
)
def test_the_line_names_dana_only_for_an_optimizer_that_it_takes(options, is_named, caplog):
    fit_briefly(4, **options)
    (line,) = said(caplog, "staleness")
    assert ("mode='dana'" in line) == is_named
    if is_named:
        caplog.clear()
        fit_briefly(4, **options, mode="dana")
        assert not caplog.messages


@pytest.mark.parametrize(("workers", "lines"), [(2, 0), (4, 1)])
def test_a_resumed_run_is_told_again_only_if_it_has_grown(workers, lines, tmp_path, caplog):
    fit_briefly(2, checkpoint=tmp_path, **MOMENTUM)
    caplog.clear()
    fit_briefly(workers, restore=tmp_path, epochs=2, **MOMENTUM)
    assert len(said(caplog, "start a new run")) == len(said(caplog, "staleness")) == lines


@pytest.mark.parametrize(
    ("options", "lines"),
    [
        ({**DILOCO, "compress": "topk:ratio=0.3"}, 1),
        ({**DILOCO, "compress": "sign"}, 1),
        ({**DILOCO, "compress": "bins:bits=1"}, 1),
        ({**DILOCO, "compress": "bins:bits=4"}, 0),
        ({"mode": "local", "compress": "topk:ratio=0.3"}, 0),
        ({**DILOCO, "compress": "topk:ratio=0.3", "outer_momentum": 0.6}, 0),
    ],
)
def test_diloco_with_a_coarse_codec_gets_one_line(options, lines, caplog):
    fit_briefly(2, **options)
    assert len(said(caplog, "trains badly")) == lines
