"""`nnlo doctor --train`: trains a small CNN with split batches and with DDP, and compares the weights and the speeds.

There are two tasks. The first is in float32 with torch's defaults, as users train, and is timed. Its tolerance has to
allow for TF32 and for kernels that add in any order. The second is in float64, where rounding nearly vanishes and a
small fault stays. One process on the CPU trains that task too, which shows a fault that nnlo and DDP have in common.
"""

from __future__ import annotations

import math
import socket
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from nnlo.api import fit
from nnlo.comm.agreement import run_everywhere
from nnlo.comm.base import Transport
from nnlo.comm.mpi.world import MpiWorld
from nnlo.comm.torch_group import TorchGroup, create_torch_group, default_backend, find_obstacle
from nnlo.doctor.reference import (
    MOMENTUM,
    RATE,
    SYNC_NORM_DEVICES,
    DoctorTask,
    StepTimer,
    TimedWeights,
    train_alone,
    train_with_ddp,
)
from nnlo.doctor.verdict import FAIL, OK, Verdict
from nnlo.errors import DataError, NnloError, OptionsError, describe_error
from nnlo.runtime.accelerator import has_float64
from nnlo.tensors.placement import HOST

TIMED_STEPS = 24
TIMED_LOCAL_BATCH = 32
EXACT_STEPS = 4
EXACT_LOCAL_BATCH = 4
#: On many ranks, the local batches shrink to keep the global batch at this size, and the files small.
MAX_BATCH = 2048
#: By how much a tensor may differ between two trainings, as a share of what the training has changed in it.
TOLERANCES = {torch.float32: 3e-2, torch.float64: 1e-6}
REPORT_FIX = "do not rely on trainings here, and send this output with a bug report"

State = Mapping[str, Tensor]


class TrainingCheck:
    """The comparison on all ranks of `comm`, each of which calls `run`. An error on a single rank ends the job.

    Args:
        folder: A folder that this rank may create for the data. The caller removes it.
        timeout: The seconds that torch's process group may take to start.
        announce: Called with the name of each stage before it begins, since any stage may hang or end the job.
    """

    def __init__(self, comm: Any, folder: Path, timeout: float, announce: Callable[[str], None]) -> None:
        self._comm = comm
        self._folder = folder
        self._timeout = timeout
        self._announce = announce
        self._device = HOST

    def run(self) -> list[Verdict]:
        """The verdicts on the weights and on the speed, or a single verdict if a training has failed."""
        try:
            return self._compare_trainings()
        except NnloError as error:
            return [Verdict("training", FAIL, str(error), "correct what it names")]
        except Exception as error:
            return [Verdict("training", FAIL, describe_error(error), REPORT_FIX)]

    def _compare_trainings(self) -> list[Verdict]:
        # nnlo goes first: it chooses the devices, and cannot start NCCL while DDP's process group exists.
        folder = self._share_folder()
        tasks = [self._make_task(folder, torch.float32, TIMED_STEPS, TIMED_LOCAL_BATCH)]
        by_nnlo = [self._train_with_nnlo(tasks[0])]
        if all(self._comm.allgather(has_float64(self._device))):
            tasks.append(self._make_task(folder, torch.float64, EXACT_STEPS, EXACT_LOCAL_BATCH))
            by_nnlo.append(self._train_with_nnlo(tasks[1]))

        self._announce("the start of DDP")
        world = MpiWorld(self._comm, transport="mpi")
        group, backend, ddp_device = run_everywhere(world, self._start_group)

        async def train(transport: Transport) -> list[Verdict]:
            """As a role, so that an error on one rank ends the job, and no rank waits in a collective for ever."""
            by_ddp = []
            for task in tasks:
                self._announce(f"the {task.precision} training with DDP")
                by_ddp.append(train_with_ddp(task, ddp_device))
            group.close()
            verdicts = list(map(self._compare_weights, tasks, by_nnlo, by_ddp))
            return [*verdicts, self._compare_speeds(tasks[0], by_nnlo[0], by_ddp[0], backend, ddp_device)]

        return run_everywhere(world, train)

    def _share_folder(self) -> Path:
        """The folder of the first rank of this host; this rank's own if it cannot see that one, as in a container."""
        self._write_on_all(partial(self._folder.mkdir, mode=0o700))
        host = socket.gethostname()
        folders = self._comm.allgather((host, self._folder))
        first: Path = next(folder for name, folder in folders if name == host)
        return first if first.is_dir() else self._folder

    def _make_task(self, folder: Path, dtype: torch.dtype, steps: int, local_batch: int) -> DoctorTask:
        """A task whose files have been written. Its local batches are equal, since DDP gives all the same weight."""
        ranks = self._comm.size
        task = DoctorTask(folder, dtype, steps, ranks * max(1, min(local_batch, MAX_BATCH // ranks)))
        self._write_on_all(task.write_files if folder == self._folder else lambda: None)
        return task

    def _write_on_all(self, write: Callable[[], None]) -> None:
        """Call `write`, and wait for the other ranks. Raises DataError on all ranks if it fails on one."""
        fault = None
        try:
            write()
        except (OSError, RuntimeError) as error:  # h5py raises either for a full disk
            fault = f"{self._folder} on {socket.gethostname()} cannot be written ({describe_error(error)})"
        if first := next(filter(None, self._comm.allgather(fault)), None):
            raise DataError(f"{first}: set TMPDIR to a folder with room")

    def _train_with_nnlo(self, task: DoctorTask) -> TimedWeights:
        """Train with split batches, and keep the device and the threads that nnlo has chosen, for DDP."""
        self._announce(f"the {task.precision} training with nnlo")
        model = task.build_model()
        timer = StepTimer(model)
        history = fit(
            model,
            task.files,
            split_batches=True,
            batch=task.batch,
            epochs=1,
            shuffle=False,
            metrics=[],
            optimizer="sgd",
            lr=RATE,
            momentum=MOMENTUM,
            comm=self._comm,
            verbose=False,
        )
        own = self._comm.rank - self._comm.size  # from the end, since the history may list a coordinator first
        self._device = torch.device(history["devices"][own])
        torch.set_num_threads(history["threads"][own])
        return timer.finish(task.steps)

    async def _start_group(self, transport: Transport) -> tuple[TorchGroup, str, torch.device]:
        """Start a process group for DDP; returns it with its backend and device. Raises OptionsError on all ranks.

        NCCL refuses ranks that share a GPU. gloo takes them if it supports their device; else DDP trains on the CPU.
        """
        gloo_device = self._device if self._device.type in dist.Backend.backend_capability["gloo"] else HOST
        choices = {default_backend(self._device.type) or "gloo": self._device} | {"gloo": gloo_device}
        obstacle = None
        for backend, device in choices.items():
            if obstacle := await find_obstacle(transport, backend, device):
                continue
            try:
                group = await create_torch_group(transport, transport, backend, device, self._timeout)
            except OptionsError as error:
                obstacle = str(error)
            else:
                assert group is not None
                return group, backend, device
        failure = OptionsError(f"DDP cannot start, since {obstacle} (GLOO_SOCKET_IFNAME chooses among networks)")
        failure.agreed = True
        raise failure

    def _compare_weights(self, task: DoctorTask, by_nnlo: TimedWeights, by_ddp: TimedWeights) -> Verdict:
        """Compare the weights and BatchNorm's statistics on every rank, and report the largest difference."""
        initial = task.build_model().state_dict()
        references: dict[str, State] = {"DDP": by_ddp.state}
        if task.dtype is torch.float64 and self._comm.rank == 0:
            references["one CPU process"] = train_alone(task)
        own = {name: measure_difference(by_nnlo.state, state, initial) for name, state in references.items()}
        by_rank = self._comm.allgather(own)
        differences = {name: max(of_rank.get(name, 0.0) for of_rank in by_rank) for name in by_rank[0]}
        tolerance = TOLERANCES[task.dtype]
        listed = ", ".join(f"{difference:.0e} from {name}" for name, difference in differences.items())
        details = f"after {task.steps} steps (relative difference {listed}; limit {tolerance:.0e})"
        if max(differences.values()) <= tolerance:
            return Verdict(f"{task.precision} weights", OK, f"agree {details}")
        return Verdict(f"{task.precision} weights", FAIL, f"disagree {details}", REPORT_FIX)

    def _compare_speeds(
        self, task: DoctorTask, by_nnlo: TimedWeights, by_ddp: TimedWeights, backend: str, ddp_device: torch.device
    ) -> Verdict:
        nnlo_speed = task.batch / max(self._comm.allgather(by_nnlo.step_seconds))
        ddp_speed = task.batch / max(self._comm.allgather(by_ddp.step_seconds))
        ranks = self._comm.size
        setting = f"{ranks} rank{'s' * (ranks > 1)} on {self._device.type}, batches of {task.batch}"
        if ddp_device != self._device:
            no_ratio = "no ratio, since DDP could train only on the CPU"
            return Verdict("speed", OK, f"nnlo trains {nnlo_speed:,.0f} samples/s ({setting}); {no_ratio}")
        speeds = f"{nnlo_speed:,.0f} and {ddp_speed:,.0f} samples/s"
        ratio = f"nnlo has {nnlo_speed / ddp_speed:.2f} times the speed of DDP"
        setting += f", DDP over {backend}"
        if ranks > 1 and ddp_device.type not in SYNC_NORM_DEVICES:
            setting += " with a SyncBatchNorm in Python"
        return Verdict("speed", OK, f"{ratio}: {speeds} ({setting})")


def measure_difference(state: State, reference: State, initial: State) -> float:
    """The largest distance of a tensor from its reference, as a share of the reference's distance from `initial`.

    The weights themselves would be no measure: a short training changes only their last digits. NaN counts as infinite.
    """
    shares = [
        (state[name].double() - tensor.double()).norm() / (tensor.double() - initial[name].double()).norm()
        for name, tensor in reference.items()
    ]
    largest = torch.stack(shares).max().item()
    return math.inf if math.isnan(largest) else largest
