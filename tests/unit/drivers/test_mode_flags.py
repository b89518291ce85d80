"""A second mode beside the first: shared options once, options of others refused. The mode is a toy."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, make_dataclass, replace

import pytest

from nnlo.algos import MODES, Mode
from nnlo.algos.base import ServerOptions
from nnlo.algos.downpour import Downpour, DownpourOptions
from nnlo.cli.training import command
from nnlo.errors import OptionsError
from nnlo.loop.options import check_options
from nnlo.options import build_options, flag_of, option
from nnlo.resolve.training import make_algo
from nnlo.training.algo import Algo
from nnlo.training.config.core import DataArguments, ModelArguments, TrainingArguments
from nnlo.training.config.run_config import RunConfig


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
    assert algo("--sync-every", "3").mode_options == DownpourOptions(sync_every=3)


def test_a_mode_keeps_an_option_whose_name_nnlo_has_too() -> None:
    @dataclass(frozen=True, kw_only=True)
    class LateOptions(ToyOptions):
        """A late toy (--mode toy)."""

        warmup_steps: int = option(4, help="steps without a pull")

    MODES._entries["toy"] = replace(MODES["toy"], options=LateOptions)
    flags = ("--mode", "toy", "--warmup-steps", "6")
    assert algo(*flags).mode_options == LateOptions(warmup_steps=6)
    options = dict(command().parse(flags))
    assert not RunConfig.of(options).has_warmup
    check_options(options)  # a custom loop refuses nnlo's own warm-up


@pytest.mark.parametrize(
    ("name", "value"),
    [("validation_freq", 0.5), ("min_delta", -1.0), ("drop_last", 2), ("val_batch", 0), ("shuffle_shards", True)],
)
def test_such_an_option_keeps_the_type_and_the_range_of_the_mode(name, value) -> None:
    declared = (name, type(value) | None, option(None, help="the mode's own"))
    own_options = make_dataclass("OwnOptions", [declared], bases=(ToyOptions,), frozen=True, kw_only=True)
    MODES._entries["toy"] = replace(MODES["toy"], options=own_options)
    flag = flag_of(name) if value is True else f"{flag_of(name)}={value}"
    assert getattr(algo("--mode", "toy", flag).mode_options, name) == value
    config = RunConfig.of(command().parse(["--mode", "toy", flag]))
    assert config.training == TrainingArguments(mode="toy")
    assert config.data == DataArguments()


def test_the_defaults_of_a_model_do_not_disturb_a_mode_without_optimizer() -> None:
    assert algo("--mode", "toy").optimizer is None


@pytest.mark.parametrize(
    ("argv", "message"),
    [
        (
            ("--mode", "toy", "--sync-every", "2", "--local-lr", "1"),
            "--local-lr is not read by --mode toy, but by downpour",
        ),
        (("--pull", "1"), "--pull is not read by --mode downpour, but by toy"),
        (("--mode", "toy", "--lr", "1"), "--lr is not read by --mode toy, but by allreduce, choco"),
    ],
)
def test_what_a_mode_does_not_read_is_refused(argv: tuple[str, ...], message: str) -> None:
    with pytest.raises(OptionsError, match=message):
        algo(*argv)
