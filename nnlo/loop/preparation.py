"""What `Run.prepare` does with each kind of object."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from nnlo import compatibility as terms
from nnlo.adapter import is_keras
from nnlo.compatibility import refuse
from nnlo.errors import OptionsError
from nnlo.loop.course import Course
from nnlo.loop.distributed.adoption import Adoption
from nnlo.loop.distributed.models import unwrap
from nnlo.loop.driver import RoleDriver
from nnlo.loop.gathering import NormForward
from nnlo.loop.handover import Stage
from nnlo.loop.joins import Joins
from nnlo.loop.loaders import Fetcher, PreparedLoader
from nnlo.loop.meetings import PREPARE, START
from nnlo.loop.objects import LoopObjects
from nnlo.loop.seeding import Seeding
from nnlo.loop.steps import Steps
from nnlo.manager.sharing import broadcast_model
from nnlo.model.replica import place_model


@dataclass(eq=False)
class Preparation:
    """Makes the script's objects a part of the run."""

    driver: RoleDriver
    objects: LoopObjects
    seeding: Seeding
    course: Course
    fetcher: Fetcher
    steps: Steps
    joins: Joins
    adoption: Adoption
    _moved: dict[Tensor, Tensor] = field(default_factory=dict)

    def prepare(self, given: Sequence[Any], trains: bool | None, ahead: int | None) -> list[Any]:
        """See `Run.prepare`."""
        if ahead is not None and (not isinstance(ahead, int) or ahead < 0):
            raise OptionsError(f"run.prepare(): ahead must be a whole number, 0 or more, not {ahead!r}")
        if (trains, ahead) != (None, None) and not any(isinstance(one, DataLoader) for one in given):
            raise OptionsError("run.prepare(): train= and ahead= describe a DataLoader: give it in the same call")
        self.joins.tell_servers(PREPARE)
        if self.fetcher.first is None:  # the script of a server has come this far too
            self.steps.has_loaded_state = False
        for one in sorted(given, key=lambda one: not isinstance(one, nn.Module)):
            if isinstance(one, nn.Module):
                self.adoption.adopt(one)
                one = unwrap(one)
            if not (one is None or isinstance(one, DataLoader | PreparedLoader) or one in self.objects):
                self._add(one)
        prepared = [self.fetcher.prepare(one, trains, ahead) if isinstance(one, DataLoader) else one for one in given]
        self._serve_if_complete()
        return prepared

    def _serve_if_complete(self) -> None:
        """A server's script ends at the call that completes a model, an optimizer and a loader, or else at the last."""
        driver = self.driver
        if self.objects.modules and self.objects.optimizers and self.fetcher.first:
            driver.servers.close()
            if driver.group is None:
                driver.serve()
        elif driver.group is None and driver.ask(partial(driver.servers.foresee, PREPARE, START)) == START:
            driver.serve()

    def _add(self, one: Any) -> None:
        if isinstance(one, nn.Module):
            self._place_model(one)
        elif isinstance(one, Optimizer):
            if isinstance(one, getattr(sys.modules.get("torch.distributed.optim"), "ZeroRedundancyOptimizer", ())):
                refuse(terms.ZERO_OPTIMIZER)
            self._follow_move(one)
            if self.driver.handover.stage is not Stage.DONE:
                self.steps.adopt(one)
        elif not (hasattr(one, "state_dict") and hasattr(one, "load_state_dict")):
            refuse(terms.UNKNOWN_OBJECT, kind=type(one).__name__)
        self.objects.add(one, self.course.moment)

    def _place_model(self, model: nn.Module) -> None:
        if is_keras(model, "Model"):
            refuse(terms.KERAS_LOOP)
        if isinstance(model, nn.DataParallel):
            refuse(terms.WRAPPED_MODEL, kind=type(model).__name__)
        before = list(model.parameters())
        place_model(model, self.driver.device)
        self._moved |= {old: new for old, new in zip(before, model.parameters(), strict=True) if new is not old}
        group = self.driver.group
        if group is None or len(group.peers) == 1:
            return
        self.seeding.agree(self.joins.exchange("prepares a model", self.seeding.seed)[0].value)
        self.driver.ask(partial(broadcast_model, group.transport, model, model))
        for layer in model.modules():
            if isinstance(layer, nn.SyncBatchNorm):
                self.steps.replace_method(layer, "forward", NormForward(layer, self.joins.normalize))

    def _follow_move(self, optimizer: Optimizer) -> None:
        """On some kinds of device, a model that moves there gets new parameters."""
        for group in optimizer.param_groups:
            group["params"][:] = [self._moved.get(parameter, parameter) for parameter in group["params"]]
        for old in self._moved.keys() & optimizer.state.keys():
            optimizer.state[self._moved[old]] = optimizer.state.pop(old)
        if optimizer.state:  # this moves the state to the device
            optimizer.load_state_dict(optimizer.state_dict())
