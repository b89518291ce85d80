"""A second mode beside the first: shared options once, options of others refused. The mode is a toy."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, make_dataclass, replace

import pytest
import torch

import nnlo
from nnlo.algos import MODES, Mode
from nnlo.algos.base import ServerOptions
from nnlo.algos.downpour import Downpour, DownpourOptions
from nnlo.cli.training import command
from nnlo.errors import OptionsError
from nnlo.options import build_options, option
from nnlo.resolve.training import make_algo
from nnlo.training.algo import Algo
from nnlo.training.config.core import ModelArguments, TrainingArguments


@dataclass(frozen=True, kw_only=True)
class ToyOptions(ServerOptions):
    """A toy (--mode toy)."""

    pull: float = option(0.5, help="how hard")


@pytest.fixture(autouse=True)
def toy() -> Iterator[None]:
    MODES.register("toy", Mode(ToyOptions, lambda options: Downpour(DownpourOptions()), needs_optimizer=False))
    yield
    del MODES._entries["toy"]


def algo(*argv: str) -> Algo:
    layers = command().parse(argv), {"optimizer": "adam", "lr": 0.002}
    return make_algo(build_options(ModelArguments, *layers), build_options(TrainingArguments, *layers), layers)


def test_options_that_modes_share_are_shown_once_and_read_by_both() -> None:
    assert command().parser.format_help().count("--sync-every TAU") == 1
    assert algo("--mode", "toy", "--sync-every", "3", "--pull", "0.25").mode_options == ToyOptions(
        sync_every=3, pull=0.25
    )
    assert algo("--mode", "downpour", "--sync-every", "3").mode_options == DownpourOptions(sync_every=3)


@pytest.mark.parametrize("name", ["warmup_steps", "seed", "learning_rate"])
def test_a_mode_cannot_declare_an_option_of_nnlo(name: str) -> None:
    declared = (name, int, option(4, help="the mode's own"))
    options = make_dataclass("OwnOptions", [declared], bases=(ToyOptions,), frozen=True, kw_only=True)
    MODES._entries["toy"] = replace(MODES["toy"], options=options)
    message = f"mode 'toy' declares {name}, which is an option of nnlo: rename it in OwnOptions"
    with pytest.raises(OptionsError, match=message):
        command()
    with pytest.raises(OptionsError, match=message):
        nnlo.fit(torch.nn.Linear(4, 4), (torch.eye(4), torch.arange(4)), mode="toy")


def test_the_defaults_of_a_model_do_not_disturb_a_mode_without_optimizer() -> None:
    assert algo("--mode", "toy").optimizer is None


@pytest.mark.parametrize(
    ("argv", "message"),
    [
        (
            ("--mode", "toy", "--sync-every", "2", "--local-lr", "1"),
            "--local-lr is not read by --mode toy, but by downpour",
        ),
        (("--pull", "1"), "--pull is not read by --mode split, but by toy"),
        (("--mode", "toy", "--lr", "1"), "--lr is not read by --mode toy, but by allreduce, choco"),
    ],
)
def test_what_a_mode_does_not_read_is_refused(argv: tuple[str, ...], message: str) -> None:
    with pytest.raises(OptionsError, match=message):
        algo(*argv)
