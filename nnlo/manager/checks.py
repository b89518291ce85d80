"""Checks that the arguments of an `MPIManager` fit together, and chooses its world; each error is one line."""

from __future__ import annotations

from typing import Any

from nnlo.algos import ServerAlgorithm
from nnlo.combinations import TRIAL_COMM, check_rules, refuse
from nnlo.comm.base import World
from nnlo.comm.virtual.local import LocalWorld, has_virtual_clock
from nnlo.data.base import Data
from nnlo.data.fold import Fold
from nnlo.data.lists import FileList
from nnlo.data.sources import as_data, list_own_files, names_files
from nnlo.errors import OptionsError
from nnlo.model import ModelBuilder
from nnlo.runtime.accelerator import accelerator_type
from nnlo.runtime.trial_scope import TrialScope
from nnlo.topology import Topology
from nnlo.training.algo import Algo
from nnlo.training.config.core import TrainingArguments
from nnlo.training.config.devices import CPU, DeviceArguments
from nnlo.training.config.ranks import RanksArguments


def wrap_data(name: str, source: Any, files: FileList, batch_size: int | None = None) -> tuple[Data, FileList]:
    """The `Data` for the argument `name`, and the files that it reads. Raises OptionsError."""
    data = as_data(source, batch_size, name)
    if data is not source and files is not None:
        raise OptionsError(f"{name} holds the samples, and there is a list of files too: give None for that list")
    if names_files(source):
        return data, source
    return data, list_own_files(source) if files is None else files


def check_types(data: object, val_data: object, algo: object, model_builder: object) -> None:
    """Raises OptionsError for arguments of the wrong class, such as a torch module in place of a model builder."""
    for reader in (data, val_data):
        if reader is not None and not hasattr(reader, "batch_size"):
            raise OptionsError(f"{type(reader).__name__}.__init__ must call super().__init__(batch_size)")
    for name, value, expected in (("algo", algo, Algo), ("model_builder", model_builder, ModelBuilder)):
        if not isinstance(value, expected):
            actual = f"the class {value.__name__}" if isinstance(value, type) else type(value).__name__
            raise OptionsError(f"{name} must be a nnlo.{expected.__name__}, not {actual}")


def check_split(train_split: float | Fold | None, val_list: FileList, val_data: Data | None) -> None:
    """Raises OptionsError for a split along with validation data."""
    flag = "--n-fold" if isinstance(train_split, Fold) else "--train-split"
    check_rules({flag: train_split is not None, "--val-data": val_list is not None or val_data is not None})


def make_topology(world: World, algo: Algo, ranks: RanksArguments) -> Topology:
    """Assign roles to the ranks of `world`. Raises OptionsError if their number or `algo` does not allow it."""
    topology = assign_roles(world, ranks)
    if ranks.n_masters > 1:
        assert isinstance(algo.algorithm, ServerAlgorithm)
        backups = algo.algorithm.backup_workers
        if 0 < backups < topology.behind:
            raise OptionsError(
                f"--n-masters {topology.masters} with --backup-workers {backups}: a master waits for its "
                f"{topology.behind} workers: allow at least as many backup workers, or drop one of the flags"
            )
    return topology


def assign_roles(world: World, ranks: RanksArguments) -> Topology:
    """The roles of the ranks of `world`, in any mode. Raises OptionsError if their number does not allow them."""
    is_tree = (ranks.n_masters, ranks.n_processes) != (1, 1)
    if isinstance(world, LocalWorld) and (is_tree or ranks.n_servers > 1):
        least = Topology.least(ranks.n_masters, ranks.n_processes, 1 if is_tree else ranks.n_servers)
        flags = f"--n-servers {ranks.n_servers}"
        if is_tree:
            flags = f"--n-masters {ranks.n_masters} --n-processes {ranks.n_processes}"
        raise OptionsError(
            f"{flags}: needs {least} or more ranks, but this is one process: start mpirun -np {least} ..."
        )
    return Topology.of(world.size, ranks.n_masters, ranks.n_processes, ranks.n_servers)


def resolve_devices(world: World, options: DeviceArguments) -> DeviceArguments:
    """The device options that hold in `world`: a run on the virtual clock without a GPU records "cpu"."""
    if has_virtual_clock(world) and options == DeviceArguments() and accelerator_type() is None:
        return DeviceArguments(device=CPU)
    return options


def choose_world(comm: Any, wait: str, transport: str, master_trains: bool = False) -> World:
    """The world in which the ranks of `comm` run: MPI, this process alone, or a virtual clock."""
    if isinstance(comm, World):
        if master_trains and not comm.hosts_coordinator:
            raise OptionsError("--master-trains is not available on the virtual clock: drop it")
        return comm
    if comm is None:
        return LocalWorld(2)
    if not hasattr(comm, "size"):
        raise OptionsError(f"comm must be a communicator, such as MPI.COMM_WORLD, not {comm!r}")
    from nnlo.comm.mpi.block.call import BlockComm
    from nnlo.comm.mpi.block.world import BlockWorld, HostingBlockWorld
    from nnlo.comm.mpi.lifecycle import MPI, check_world_size
    from nnlo.comm.mpi.world import HostingWorld, MpiWorld

    if comm.size == 1:
        if comm != MPI.COMM_SELF:  # any other may have a single rank only because MPI has not joined the ranks
            check_world_size()
        return LocalWorld(2)
    world_class: type[MpiWorld] = HostingWorld if master_trains else MpiWorld
    if isinstance(comm, BlockComm):
        world_class = HostingBlockWorld if master_trains else BlockWorld
    elif TrialScope.current is not None:
        refuse(TRIAL_COMM)
    return world_class(comm, spin=wait == "spin", transport=transport)


def choose_masterless_world(comm: Any) -> World:
    """The world of a prediction or an analysis, in which no rank is a master."""
    world = choose_world(comm, TrainingArguments.wait, "mpi")
    return LocalWorld(1) if isinstance(world, LocalWorld) else world
