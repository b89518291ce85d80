"""Lets a Lightning module know its epoch, step and rank without a `Trainer`, and names the hooks not called."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Mapping
from contextlib import ExitStack, nullcontext
from types import SimpleNamespace
from typing import Any, Literal

from torch import nn

from nnlo.algos import Pattern
from nnlo.data.scheduler import BatchLocator
from nnlo.logs import LOG, warn_once
from nnlo.model.batch_step import BatchStep
from nnlo.model.inspect.batch_hooks import BATCH_HOOKS, find_lightning_base
from nnlo.runtime.worker_info import WorkerInfo, get_worker_info
from nnlo.training.plan.job_plan import JobPlan

#: Prefixes of the `LightningModule` methods that only a `Trainer` calls.
_HOOKS = ("on_", "configure_", "optimizer_", "lr_scheduler_", "backward", "setup", "teardown", "prepare_")
#: Those among them that are called without a `Trainer` too.
_CALLED = ("configure_optimizers", *BATCH_HOOKS)

#: What a module in eval mode is used for: in `fit`, in `evaluate` and in `predict`.
Stage = Literal["validate", "test", "predict"]


class TrainerStandIn:
    """Stands in for a Lightning module's `Trainer`, to tell the module its epoch, step and rank.

    Everything else behaves as without a `Trainer`. As in Lightning, only the ranks that train are counted. A rank that
    only validates or runs callbacks has the number 0, like the first worker.

    Args:
        hosts: The host of each rank that trains.
        stage: What the module is used for while it is in eval mode.

    Attributes:
        locate: Returns the current epoch and batch when no step is running, as in a callback.
        count_steps: Returns the number of optimizer steps before a given epoch and batch.
        step: The job's step, once it has been tried. If it returns only the loss, `self.log` warns.
    """

    step: BatchStep | None = None
    sanity_checking = False
    progress_bar_callback = None  # `self.print` asks for it

    def __init__(self, module: Any, rank: int, hosts: Mapping[int, str], stage: Stage = "validate") -> None:
        self._stage = stage
        self._earlier = vars(module)["_trainer"]
        self.locate: Callable[[], WorkerInfo] = WorkerInfo
        self.count_steps: Callable[[WorkerInfo], int] = lambda place: 0
        earlier_hosts = [host for other, host in hosts.items() if other < rank]
        self.global_rank = len(earlier_hosts) if rank in hosts else 0
        self.local_rank = earlier_hosts.count(hosts[rank]) if rank in hosts else 0
        self.is_global_zero = self.global_rank == 0
        self.world_size = len(hosts)
        self.logger = module.logger
        self.loggers = module.loggers
        # `to_onnx` and `to_torchscript` reach the module's batch hooks by way of these three.
        self.lightning_module = module
        self.profiler = SimpleNamespace(profile=nullcontext)
        self._data_connector = SimpleNamespace(_datahook_selector=SimpleNamespace(get_instance=lambda hook: module))

    @property
    def current_epoch(self) -> int:
        return (get_worker_info() or self.locate()).epoch

    @property
    def global_step(self) -> int:
        return self.count_steps(get_worker_info() or self.locate())

    # A hook that augments batches asks these, since Lightning calls it for the batches of every stage.

    @property
    def training(self) -> bool:
        return self._stage == "validate" and bool(self.lightning_module.training)

    @property
    def validating(self) -> bool:
        return self._stage == "validate" and not self.training

    @property
    def testing(self) -> bool:
        return self._stage == "test"

    @property
    def evaluating(self) -> bool:
        return self.validating or self.testing

    @property
    def predicting(self) -> bool:
        return self._stage == "predict"

    @property
    def barebones(self) -> bool:
        """Always True, which makes Lightning's `self.log` return at once. Lightning does not pass on the name."""
        if self.step and self.is_global_zero and not self.step.list_measured(not self.lightning_module.training):
            warn_once(
                "self.log is not recorded: for more than the loss, return a dict with 'loss' and the other values"
            )
        return True

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        if self._earlier is not None:
            return getattr(self._earlier, name)
        fix = "give the module the value as an argument, or move this code to a nnlo.Callback"
        if name in ("strategy", "optimizers", "lr_scheduler_configs"):
            fix = "for manual optimization, give a step(model, batch, optimizers) that calls loss.backward()"
        raise RuntimeError(f"nnlo has no Lightning Trainer, and so no trainer.{name}: {fix}")


def list_stand_ins(module: nn.Module) -> list[TrainerStandIn]:
    """Return the stand-ins for Lightning's `Trainer` that are attached to `module` and its submodules."""
    trainers = (vars(part).get("_trainer") for part in module.modules())
    return [trainer for trainer in trainers if isinstance(trainer, TrainerStandIn)]


def attach_stand_ins(
    module: nn.Module, rank: int, hosts: Mapping[int, str], loan: ExitStack, stage: Stage = "validate"
) -> None:
    """Give each Lightning module in the model a `TrainerStandIn` as its trainer, until `loan` is closed."""
    if list_stand_ins(module):  # two roles of a process share the model
        return
    for part in filter(find_lightning_base, module.modules()):
        if getattr(part, "fabric", None) is None:
            loan.callback(setattr, part, "_trainer", vars(part)["_trainer"])
            vars(part)["_trainer"] = TrainerStandIn(part, rank, hosts, stage)
            warnings.filterwarnings("ignore", r".*self\.log\(\).*barebones")
            loan.callback(_remove_filter, warnings.filters[0])


def _remove_filter(entry: object) -> None:
    """Remove one entry from `warnings.filters`. `catch_warnings` would not do: virtual ranks end in any order."""
    warnings.filters = [other for other in warnings.filters if other != entry]


def count_optimizer_steps(job: JobPlan, locator: BatchLocator, place: WorkerInfo) -> int:
    """Return the number of optimizer steps before the batch at `place`, assuming equally fast async workers."""
    algorithm = job.algorithm
    if algorithm.worker_optimizer is not None or algorithm.pattern is Pattern.GOSSIP:
        return place.step
    if job.cycles_data:
        return place.step // algorithm.sync_every
    steps = 0
    for epoch in range(place.epoch + 1):
        first, stop = locator(epoch, 0).step, locator(epoch + 1, 0).step
        if place.step < stop:
            steps += (place.step - first) // algorithm.sync_every
        else:
            steps += -((first - stop) // algorithm.sync_every)
    return steps if algorithm.synchronous else steps * job.topology.workers // job.server.aggregate


def warn_of_hooks(job: JobPlan, module: nn.Module) -> None:
    """Log one warning that lists the Lightning hooks which `module` overrides, but which nnlo never calls."""
    base = find_lightning_base(module)
    if base is None:
        return
    names = [name for name in dir(base) if name.startswith(_HOOKS) and name not in _CALLED]
    if job.loss.step.validation is None:
        names.append("validation_step")
    names = [name for name in names if getattr(type(module), name) is not getattr(base, name)]
    fixes = ["move what the hooks do to the step or to a nnlo.Callback"] if names != ["validation_step"] else []
    if "validation_step" in names:
        fixes.append("give validation_step=lambda model, batch: model.validation_step(batch, 0), and return the loss")
    if names:
        LOG.warning("nnlo does not call %s of %s: %s", ", ".join(names), type(module).__name__, "; ".join(fixes))
