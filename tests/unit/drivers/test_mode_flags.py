"""A second mode beside the first: shared options once, options of others refused. The mode is a toy."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, make_dataclass, replace

import h5py
import pytest
import torch

import nnlo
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


#: Values that nnlo's options of these names would refuse, or would warn of.
OWN_VALUES = {
    "validation_freq": 0.5,
    "min_delta": -1.0,
    "drop_last": 2,
    "cycle_data": 2,
    "read_threads": -1,
    "val_batch": 0,
    "shuffle_shards": True,
    "share_validation": 0.5,
}
DATA = (torch.eye(4), torch.arange(4))


def declare_for_toy(name, kind):
    """Returns the set of the values with which the mode gets built."""
    values = set()

    def build(options):
        values.add(getattr(options, name))
        return Downpour(DownpourOptions())

    declared = (name, kind | None, option(None, help="the mode's own"))
    own_options = make_dataclass("OwnOptions", [declared], bases=(DownpourOptions,), frozen=True, kw_only=True)
    MODES._entries["toy"] = Mode(own_options, build, needs_optimizer=True)
    return values


@pytest.mark.parametrize(("name", "value"), OWN_VALUES.items())
def test_nnlos_rules_do_not_apply_to_such_an_option(name, value) -> None:
    values = declare_for_toy(name, type(value))
    history = nnlo.fit(torch.nn.Linear(4, 4), DATA, DATA, mode="toy", batch=2, epochs=1, **{name: value})
    assert values == {value}
    assert not history.get("warnings")


def test_such_an_option_does_not_reach_a_reader(tmp_path) -> None:
    values = declare_for_toy("read_threads", str)
    path = str(tmp_path / "a.h5")
    with h5py.File(path, "w") as file:
        file.create_dataset("features", data=torch.ones(8, 4096), compression="gzip", chunks=(4, 4096))
        file["labels"] = torch.arange(8) % 2
    data = nnlo.H5Data(4, read_threads=2)
    data.set_file_names([path])
    history = nnlo.fit(torch.nn.Linear(4096, 2), data, mode="toy", epochs=1, read_threads="auto")
    assert values == {"auto"}
    assert not history.get("warnings")


def test_such_an_option_can_be_searched() -> None:
    values = declare_for_toy("min_delta", float)
    space = {"min_delta": [-1.0, 2.0]}
    nnlo.search(lambda: torch.nn.Linear(4, 4), space, DATA, DATA, mode="toy", epochs=1, hyper_opt="grid")
    assert values - {None} == {-1.0, 2.0}


@pytest.mark.parametrize(("name", "value"), OWN_VALUES.items())
def test_such_an_option_keeps_the_type_and_the_range_of_the_mode(name, value) -> None:
    declare_for_toy(name, type(value))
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
