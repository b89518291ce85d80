"""What `Run.prepare` does with each kind of object."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from functools import partial
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from nnlo import compatibility as terms
from nnlo.adapter import is_keras
from nnlo.comm.torch_group import count_group_ranks
from nnlo.compatibility import refuse
from nnlo.errors import OptionsError
from nnlo.loop.collectives import Collectives
from nnlo.loop.distributed.adoption import Adoption
from nnlo.loop.distributed.models import unwrap
from nnlo.loop.gather.norms import NormForward
from nnlo.loop.gather.step_group import LoopStepGroup
from nnlo.loop.handover import Stage
from nnlo.loop.loaders import PreparedLoader
from nnlo.loop.rendezvous import PREPARE, START
from nnlo.loop.stepping.base import Stepping
from nnlo.manager.sharing import broadcast_model
from nnlo.model.replica import place_model
from nnlo.model.sync_norm import list_norms
from nnlo.optim.wrappers import keep_containers
from nnlo.training.seeds import GeneratorState

_LOADERS = (DataLoader, PreparedLoader)


class Preparation:
    """Makes the script's objects a part of the run."""

    def __init__(self, collectives: Collectives, stepping: Stepping) -> None:
        self._collectives = collectives
        self._stepping = stepping
        self._progress = collectives.progress
        self._driver = collectives.driver
        self._objects = collectives.state.objects
        self._fetcher = collectives.fetcher
        self._adoption = Adoption(self._driver, self._objects, collectives, collectives.options)
        self._progress.before_start.append(self._adoption.check_at_start)
        self._moved: dict[Tensor, Tensor] = {}

    def prepare(self, given: Sequence[Any], trains: bool | None, ahead: int | None) -> list[Any]:
        """See `Run.prepare`."""
        if ahead is not None and (not isinstance(ahead, int) or ahead < 0):
            raise OptionsError(f"run.prepare(): ahead must be a whole number, 0 or more, not {ahead!r}")
        if (trains, ahead) != (None, None) and not any(isinstance(item, _LOADERS) for item in given):
            raise OptionsError("run.prepare(): train= and ahead= describe a DataLoader: give it in the same call")
        self._collectives.tell_servers(PREPARE)
        if self._fetcher.first is None:
            self._stepping.note_prepare()
        for item in sorted(given, key=lambda item: not isinstance(item, nn.Module)):
            if isinstance(item, nn.Module):
                self._adoption.adopt(item)
                item = unwrap(item)
            if not (item is None or isinstance(item, _LOADERS) or item in self._objects):
                self._add(item)
        prepared = [
            self._fetcher.prepare(item, trains, ahead) if isinstance(item, _LOADERS) else item for item in given
        ]
        self._serve_if_complete()
        return prepared

    def _serve_if_complete(self) -> None:
        """A server's script ends at the call that completes a model, an optimizer and a loader, or else at the last."""
        driver = self._driver
        if self._objects.modules and self._objects.optimizers and self._fetcher.first:
            driver.servers.close()
            if driver.group is None:
                driver.serve()
        elif driver.group is None and driver.ask(partial(driver.servers.foresee, PREPARE, START)) == START:
            driver.serve()

    def _add(self, item: Any) -> None:
        if isinstance(item, nn.Module):
            self._place_model(item)
        elif isinstance(item, Optimizer):
            if isinstance(item, getattr(sys.modules.get("torch.distributed.optim"), "ZeroRedundancyOptimizer", ())):
                refuse(terms.ZERO_OPTIMIZER)
            self._follow_move(item)
            if self._driver.handover.stage is not Stage.DONE:
                self._stepping.adopt(item)
        elif isinstance(item, GeneratorState.KINDS):
            item = GeneratorState(item)
        elif not (hasattr(item, "state_dict") and hasattr(item, "load_state_dict")):
            refuse(terms.UNKNOWN_OBJECT, kind=type(item).__name__)
        self._objects.add(item, self._progress.policy.moment)

    def _place_model(self, model: nn.Module) -> None:
        if is_keras(model, "Model"):
            refuse(terms.KERAS_LOOP)
        if isinstance(model, nn.DataParallel):
            refuse(terms.WRAPPED_MODEL, kind=type(model).__name__)
        before = list(model.parameters())
        place_model(model, self._driver.device)
        self._moved |= {old: new for old, new in zip(before, model.parameters(), strict=True) if new is not old}
        group = self._driver.group
        if group is None:
            return
        is_alone = len(group.peers) == 1
        if not is_alone:
            seeding = self._progress.seeding
            seeding.agree(self._collectives.exchange("prepares a model", seeding.seeds.base)[0].value)
            self._driver.ask(partial(broadcast_model, group.transport, model, model))
        self._prepare_norms(model, is_alone)

    def _prepare_norms(self, model: nn.Module, is_alone: bool) -> None:
        """Give BatchNorm layers the statistics of all workers, as far as `sync_batchnorm` or their class asks."""
        option = self._collectives.options.get("sync_batchnorm")
        is_local = is_alone or option is False
        if is_local and not count_group_ranks():
            return
        group = LoopStepGroup(self._collectives)
        for number, layer in enumerate(list_norms(model, includes_plain=bool(option) and not is_local), 1):
            if not isinstance(layer.forward, NormForward):  # as it is in a layer that two models share
                for name, method in NormForward(model, layer, group, number, is_local).methods.items():
                    self._stepping.replace_method(layer, name, method)

    def _follow_move(self, optimizer: Optimizer) -> None:
        """On some kinds of device, a model that moves there gets new parameters."""
        for group in optimizer.param_groups:
            group["params"][:] = [self._moved.get(parameter, parameter) for parameter in group["params"]]
        for old in self._moved.keys() & optimizer.state.keys():
            optimizer.state[self._moved[old]] = optimizer.state.pop(old)
        if optimizer.state:  # this moves the state to the device
            with keep_containers(optimizer):
                optimizer.load_state_dict(optimizer.state_dict())
