"""Lends a rank the loss modules of its job, as `own_model.py` lends it the model; see `tensors/loss_modules.py`."""

from __future__ import annotations

import inspect
from contextlib import ExitStack, suppress
from dataclasses import replace

from torch import Tensor, nn

from nnlo.comm.base import Transport
from nnlo.data.plan import ProbeBatch
from nnlo.manager.setup.own_model import list_models
from nnlo.manager.setup.probe import run_loss
from nnlo.manager.setup.reachable import find_loss_modules
from nnlo.model.inspect.attributes import list_attributes, list_plain_tensors
from nnlo.model.inspect.state import preserve_state
from nnlo.model.losses import Loss
from nnlo.model.replica import place_model
from nnlo.runtime.rng import isolated_rng
from nnlo.tensors.loss_modules import LossTurn, get_loss_modules, link_loss_modules, name_loss_module
from nnlo.tensors.named import named_loss_buffers
from nnlo.tensors.ownership import BorrowedModel
from nnlo.tensors.placement import deep_copy, device_of, list_attribute_tensors, move_attributes
from nnlo.torch_compat import own_buffers
from nnlo.training.plan.job_plan import JobPlan


def borrow_loss_modules(
    transport: Transport, job: JobPlan, module: nn.Module, loan: ExitStack, turn: LossTurn | None = None
) -> Loss:
    """Link the loss modules to a rank's model; returns the loss that has them.

    Closing `loan` gives them back, with their new values, on the devices that they came from. A virtual rank beside
    rank 0, which runs within a `turn`, gets state of its own.
    """
    if transport.shares_process and transport.rank > 0:  # it has the model and the loss of rank 0
        return job.loss
    models = list_models(job, transport.rank, module)
    loss = job.loss
    modules = given = find_loss_modules(loss, models)
    if turn and given.roots:
        shared = [loss.step, *(part for model in models for part in (*model.modules(), *model.parameters()))]
        with suppress(Exception):  # such as an object with an open file, with which the ranks then take turns
            loss = deep_copy(loss, {id(part): part for part in shared})
        modules = replace(find_loss_modules(loss, models), turn=turn)
        for owner in modules.owners.values():
            if any(owner is other for other in given.owners.values()):
                _separate_state(owner, turn)
    loan.enter_context(link_loss_modules(module, modules))
    for root in modules.roots.values():
        loan.callback(BorrowedModel(root).give_back)
    return loss


def _separate_state(owner: nn.Module, turn: LossTurn) -> None:
    buffers = own_buffers(owner)
    for name in buffers.keys():  # noqa: SIM118 (TorchScript's table cannot be iterated)
        turn.separate(buffers, name, deep_copy)
    for name, value in list_attributes(owner).items():
        if list_plain_tensors(value):
            turn.separate(vars(owner), name, deep_copy)


def place_loss_modules(job: JobPlan, module: nn.Module, sample: ProbeBatch | None) -> None:
    """Move the loss modules to the model's device. Raises OptionsError.

    A function may mean to call its module where that is, so such a module follows only if a first pass asks for it.
    """
    device = device_of(module)
    modules = get_loss_modules(module)
    is_object = not inspect.isroutine(job.loss.function)
    for name, root in modules.roots.items():
        tensors: list[Tensor] = [*root.buffers(), *list_attribute_tensors(root)]
        if all(tensor.device == device for tensor in tensors):
            continue
        is_given = is_object and name.startswith(name_loss_module("loss")[:-1])
        if is_given or sample is None or not _runs_in_place(job, module, sample):
            place_model(root, device)
            move_attributes(root, device)


def _runs_in_place(job: JobPlan, module: nn.Module, sample: ProbeBatch) -> bool:
    """Whether the step works with the loss modules where they are, and leaves their buffers there."""
    devices = {name: buffer.device for name, buffer in named_loss_buffers(module).items()}
    with suppress(Exception), isolated_rng(0), preserve_state(module):
        run_loss(job, module, sample)
        return all(buffer.device == devices.get(name) for name, buffer in named_loss_buffers(module).items())
    return False
