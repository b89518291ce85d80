"""Checks the arguments that an `MPIManager` is created with, and chooses its world; each error is one line."""

from __future__ import annotations

from typing import Any

from nnlo.algos import Pattern, ServerAlgorithm
from nnlo.comm.base import TRANSPORTS, WAITS, World
from nnlo.comm.virtual.local import LocalWorld, on_virtual_clock
from nnlo.comm.virtual.world import VirtualWorld
from nnlo.data.base import Data
from nnlo.data.fold import Fold
from nnlo.data.lists import FileList
from nnlo.errors import OptionsError
from nnlo.model import ModelBuilder
from nnlo.topology import Topology, check_counts
from nnlo.training.algo import Algo
from nnlo.training.callbacks import Callback
from nnlo.training.config.devices import CPU, DeviceArguments
from nnlo.training.config.faults import SurvivalArguments
from nnlo.training.config.ranks import TEAM_BACKENDS


def check_kinds(data: object, val_data: object, algo: object, model_builder: object, callbacks: object) -> None:
    """Raises OptionsError for arguments of the wrong class, such as a torch module in place of a model builder."""
    check_kind("data", data, Data)
    check_kind("val_data", data if val_data is None else val_data, Data)
    for one in (data, val_data):
        if one is not None and not hasattr(one, "batch_size"):
            raise OptionsError(f"{type(one).__name__}.__init__ must call super().__init__(batch_size)")
    check_kind("algo", algo, Algo)
    check_kind("model_builder", model_builder, ModelBuilder)
    if isinstance(callbacks, Callback):
        raise OptionsError(f"callbacks must be a list: give [{type(callbacks).__name__}()]")


def check_kind(name: str, given: object, kind: type) -> None:
    """Raises OptionsError if `given` is not an instance of `kind`."""
    if not isinstance(given, kind):
        what = f"the class {given.__name__}" if isinstance(given, type) else type(given).__name__
        raise OptionsError(f"{name} must be a nnlo.{kind.__name__}, not {what}")


def check_seed(seed: object) -> None:
    """Raises OptionsError for seeds that numpy or torch would reject, or would treat as another seed."""
    if isinstance(seed, bool) or not isinstance(seed, int) or seed < 0:
        raise OptionsError(f"--seed must be a whole number, at least 0, not {seed!r}")


def check_basics(num_epochs: int, rounds: int | None, shuffle_buffer: int | None, max_bad_updates: int) -> None:
    """Raises OptionsError for numbers of the wrong type or size."""
    if not isinstance(max_bad_updates, int) or max_bad_updates < 1:
        raise OptionsError(f"--max-bad-updates must be a whole number, at least 1, not {max_bad_updates!r}")
    if not isinstance(num_epochs, int) or num_epochs < 1:
        raise OptionsError(f"--epochs must be a whole number, at least 1, not {num_epochs!r}")
    if rounds is not None and (not isinstance(rounds, int) or rounds < 1):
        raise OptionsError(f"--rounds must be a whole number, at least 1, not {rounds!r}")
    if shuffle_buffer is not None and shuffle_buffer < 1:
        raise OptionsError(f"--shuffle-buffer must be at least 1, not {shuffle_buffer}")


def check_split(train_split: float | Fold | None, val_list: FileList, val_data: Data | None) -> None:
    """Raises OptionsError for a share that is not between 0 and 1, and for a split along with validation data."""
    if train_split is None:
        return
    folds = isinstance(train_split, Fold)
    if not folds and not (isinstance(train_split, (int, float)) and 0 < train_split < 1):
        raise OptionsError(f"--train-split must be above 0 and below 1, not {train_split!r}")
    if val_list is not None or val_data is not None:
        flag = "--n-fold" if folds else "--train-split"
        raise OptionsError(f"{flag} validates on a part of the training data: drop it or --val-data")


def check_ranks(world: World, algo: Algo, num_masters: int, num_processes: int, team_backend: str) -> Topology:
    """The roles of the ranks of `world`. Raises OptionsError if their number or `algo` does not allow this division."""
    check_counts(num_masters, num_processes)
    if isinstance(world, LocalWorld) and (num_masters, num_processes) != (1, 1):
        least = Topology.least(num_masters, num_processes)
        asked = f"--n-masters {num_masters} --n-processes {num_processes}"
        raise OptionsError(
            f"{asked}: this is one process, and that takes {least} or more: start mpirun -np {least} ..."
        )
    topology = Topology.of(world.size, num_masters, num_processes)
    if num_masters > 1:
        check_masters(topology, algo)
    check_backend(world, num_processes, team_backend)
    return topology


def check_survival(survival: SurvivalArguments, num_processes: int) -> None:
    """Raises OptionsError for options that do not work with several ranks per worker."""
    if survival.on_bad_file == "skip" and num_processes > 1:
        raise OptionsError("--on-bad-file skip is for workers of one rank: drop it, or --n-processes")


def check_masters(topology: Topology, algo: Algo) -> None:
    """Raises OptionsError if `algo` would not work as it should with several masters."""
    asked, algorithm = f"--n-masters {topology.masters}", algo.algorithm
    if algorithm.pattern is not Pattern.SERVER or not isinstance(algorithm, ServerAlgorithm):
        raise OptionsError(f"{asked}: the workers of --mode {algo.mode} exchange among themselves: drop it")
    if 0 < algorithm.backup_workers < topology.behind:
        spared = f"--backup-workers {algorithm.backup_workers}"
        raise OptionsError(
            f"{asked} with {spared}: a master waits for its {topology.behind} workers: give at least so many, "
            "or drop one"
        )


def check_backend(world: World, num_processes: int, team_backend: str) -> None:
    """Raises OptionsError for a backend that is unknown, has no effect, or needs a process for each rank."""
    if team_backend not in TEAM_BACKENDS:
        raise OptionsError(f"--team-backend: unknown value {team_backend!r}: choose one of {', '.join(TEAM_BACKENDS)}")
    if team_backend != "mpi" and num_processes == 1:
        raise OptionsError(f"--team-backend {team_backend} has no effect with --n-processes 1: drop it")
    if team_backend != "mpi" and isinstance(world, VirtualWorld):
        raise OptionsError(f"--team-backend {team_backend} is for ranks in processes of their own: drop it here")


def checked_devices(world: World, device: str, max_gpus: int | None, master_gpu: bool) -> DeviceArguments:
    """The device options. Raises OptionsError for unknown values, and for GPUs on the virtual clock."""
    wanted = DeviceArguments(device=device, max_gpus=max_gpus, master_gpu=master_gpu)
    if on_virtual_clock(world) and wanted.device != CPU:
        if wanted != DeviceArguments():
            raise OptionsError("--device: ranks on the virtual clock compute on the CPU: drop it")
        return DeviceArguments(device=CPU)
    return wanted


def choose_world(comm: Any, wait: str, transport: str) -> World:
    """The world in which the ranks of `comm` run: MPI, this process alone, or a virtual clock."""
    for flag, given, known in (("--wait", wait, WAITS), ("--transport", transport, TRANSPORTS)):
        if given not in known:
            raise OptionsError(f"{flag} must be one of {', '.join(known)}, not {given!r}")
    if isinstance(comm, World):
        return comm
    if comm is None:
        return LocalWorld(2)
    if not hasattr(comm, "size"):
        raise OptionsError(f"comm must be a communicator, such as MPI.COMM_WORLD, not {comm!r}")
    from nnlo.comm.mpi.lifecycle import check_company
    from nnlo.comm.mpi.world import MpiWorld

    if comm.size == 1:
        check_company()
        return LocalWorld(2)
    return MpiWorld(comm, spin=wait == "spin", transport=transport)
