"""`nnlo landscape`: from its options to landscape.json and the pictures."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, NoReturn

from nnlo.adapter import keep_backend
from nnlo.cli.command import Command, run
from nnlo.cli.training import NOTES
from nnlo.comm import world_comm
from nnlo.comm.agreement import run_on_all, run_on_all_sync
from nnlo.comm.base import Transport
from nnlo.errors import OptionsError
from nnlo.landscape.analysis import Analysis
from nnlo.landscape.options import LandscapeOptions
from nnlo.landscape.plots import PICTURES, columns_of, draw
from nnlo.logs import configure_logging
from nnlo.manager.checks import choose_masterless_world
from nnlo.options import Options, build_options, option
from nnlo.resolve.overrides import log_overrides
from nnlo.resolve.training import build_manager, load_config, training_options
from nnlo.runtime.launcher import launched_rank
from nnlo.storage.io.files import check_writable, write_history
from nnlo.training.config.core import DataArguments, ModelArguments, TrainingArguments, option_names
from nnlo.training.config.devices import DeviceArguments
from nnlo.training.config.reading import DataLoadingArguments
from nnlo.training.snapshots import list_snapshots
from nnlo.version import __version__

PROG = "nnlo landscape"
DESCRIPTION = "Measure the shape of a minimum: mpirun -np 4 nnlo landscape --model mnist --weights FILE"
RESULTS = "landscape.json"
#: The sections that mean the same as for a training, and those of their options that only concern its workers.
_TRAINING_SECTIONS = (ModelArguments, DataArguments, DataLoadingArguments)
_HIDDEN = (
    "shuffle",
    "shuffle_buffer",
    "shuffle_shards",
    "drop_last",
    "cycle_data",
    "data_split",
    "check_data",
    "master_gpu",
    "compile",
)


@dataclass(frozen=True, kw_only=True)
class LandscapeFiles(Options):
    """Weights and output"""

    weights: tuple[str, ...] = option(
        (),
        help="the minima, as .safetensors or .pt; with several, also the path from each to the next (default the last "
        "snapshot of each run)",
        metavar="FILE",
        several=True,
    )
    snapshots: tuple[str, ...] = option(
        (),
        help="folders of TrainingDriver --snapshots-per-epoch: draw these runs on one plane",
        metavar="DIR",
        several=True,
    )
    seed: int = option(
        TrainingArguments.seed,
        help="seed for the random vectors; with --train-split, give the training's seed to get the same split",
        metavar="N",
        at_least=0,
    )
    output: Path = option(Path("."), help=f"folder for {RESULTS} and the pictures", metavar="DIR")
    overwrite: bool = option(False, help="replace existing output files")

    def check(self) -> None:
        if not (self.weights or self.snapshots):
            raise OptionsError("name the weights of a training: --weights FILE, or --snapshots DIR")


def command() -> Command:
    sections = [LandscapeFiles, LandscapeOptions, *_TRAINING_SECTIONS, DeviceArguments]
    return Command(PROG, DESCRIPTION, sections, version=__version__, notes=NOTES, hidden=_HIDDEN)


def _prepare(argv: Sequence[str] | None) -> tuple[Analysis, Path]:
    """The analysis that the command line asks for, and its output folder. Raises OptionsError and DataError."""
    values = command().parse(argv)
    files = build_options(LandscapeFiles, values)
    options = build_options(LandscapeOptions, values)
    if values.get("check_data"):
        raise OptionsError("--check-data is for TrainingDriver: drop it")
    configure_logging("info", None, launched_rank())
    if launched_rank() == 0:
        paths = [files.output / name for name in (RESULTS, *(f"landscape_{name}.png" for name in PICTURES))]
        check_writable(files.output, paths, files.overwrite, f"--output {files.output}", "name another")
    runs = {name: list_snapshots(Path(name).expanduser()) for name in files.snapshots}
    weights = [Path(name).expanduser() for name in files.weights] or [run[-1][1] for run in runs.values()]
    of_training = {"seed"}.union(*map(option_names, _TRAINING_SECTIONS))
    training = {name: value for name, value in values.items() if name in of_training}
    option_set = training_options()
    resolved = load_config(option_set, training, None)
    log_overrides(option_set, resolved)
    manager = build_manager(option_set, training, None, resolved, output=None, split_batches=False)
    manager.close()
    analysis = Analysis(
        manager=manager,
        weights=[(str(path), path) for path in weights],
        trajectories=runs,
        options=options,
        devices=build_options(DeviceArguments, values),
        verbose=True,
    )
    return analysis, files.output


def _report(results: dict[str, Any], folder: Path) -> None:
    """Print the figures, and write the files."""
    for minimum in (results, *results.get("others", ())):
        figures = ", ".join(f"{name} {value:.4g}" for name, value in columns_of(minimum).items())
        print(f"{minimum['weights']}: {figures}")
    for path in results.get("paths", ()):
        print(f"barrier {path['barrier']:.4g} from {path['from']} to {path['to']}")
    write_history(folder / RESULTS, results)
    print(*(f"  {path}" for path in (folder / RESULTS, *draw(results, folder))), sep="\n", flush=True)


def run_landscape(argv: Sequence[str] | None) -> None:
    """Do what the command line asks for; all ranks call this."""
    analysis, folder = run_on_all_sync(partial(_prepare, argv))

    async def measure(transport: Transport) -> None:
        results = await analysis.run(transport)
        await run_on_all(transport, lambda: None if transport.rank else _report(results, folder))

    choose_masterless_world(world_comm()).run(measure)


@keep_backend()
def main(argv: Sequence[str] | None = None) -> NoReturn:
    run(PROG, lambda: run_landscape(argv))
