"""Gives each rank its model: the object that the builder returns, or a copy if another virtual rank uses it.

The loss modules of its job are lent with the model; see `tensors/loss_modules.py`.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from functools import partial, wraps
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parameter import UninitializedBuffer, is_lazy
from torch.overrides import TorchFunctionMode

from nnlo.adapter import adapter_of, as_torch_module
from nnlo.combinations import SHARDED_FIT, refuse
from nnlo.comm import tags
from nnlo.comm.agreement import all_gather_object, raise_on_all, run_on_all
from nnlo.comm.base import Transport
from nnlo.data.plan import ProbeBatch
from nnlo.errors import OptionsError, PeerLost
from nnlo.manager.data_probe import read_first_batch
from nnlo.manager.data_setup.readers import unsharded_copy
from nnlo.manager.setup.probe import run_forward, run_loss
from nnlo.manager.setup.reachable import find_loss_modules, list_roots
from nnlo.model import user_code
from nnlo.model.inspect.attributes import list_attributes, list_plain_tensors
from nnlo.model.inspect.old_views import list_tensor_values
from nnlo.model.inspect.saved_tensors import has_lazy_tensors
from nnlo.model.inspect.state import initialize_lazy_modules, preserve_state
from nnlo.model.inspect.step_state import StepState, link_step_state
from nnlo.model.local_state import LocalState
from nnlo.model.losses import Loss
from nnlo.model.replica import place_model
from nnlo.model.step.modes import enter_training_mode
from nnlo.runtime.rng import isolated_rng
from nnlo.storage.blob_channel import BlobChannel
from nnlo.tensors.loading.new_buffers import note_built_buffers
from nnlo.tensors.loss_modules import LossTurn, get_loss_modules, link_loss_modules, name_loss_module
from nnlo.tensors.named import named_loss_buffers
from nnlo.tensors.ownership import BorrowedModel
from nnlo.tensors.placement import HOST, copy_to, deep_copy, device_of, list_attribute_tensors, move_attributes
from nnlo.tensors.sharded import has_shards
from nnlo.torch_compat import accumulation_hooks, backward_hooks, own_buffers
from nnlo.training.plan.job_plan import JobPlan
from nnlo.training.seeds import seed_construction

_BUILDER_ADVICE = "give MPIManager a ModelBuilder that builds a new model each time, or use mpirun"


def build_model(job: JobPlan) -> nn.Module:
    """Seed the random generators, and return the job's model as a torch module. Raises OptionsError if it is unfit."""
    seed_construction(job.seed)
    module = as_torch_module(job.builder.build_model())
    if not isinstance(module, nn.Module):
        raise OptionsError(f"build_model() must return a torch module, not {type(module).__name__}")
    if has_shards(module) and not job.kind.is_loop:
        refuse(SHARDED_FIT)
    return module


async def borrow_model(transport: Transport, job: JobPlan, loan: ExitStack) -> nn.Module:
    """Build and return this rank's model. Closing `loan` gives its parameters their own memory back.

    Every rank must call this. A worker that runs in the process of rank 0 shares rank 0's model.

    Raises:
        OptionsError: On every rank, if a model cannot be built.
    """
    rank = transport.rank
    built = job.built_modules
    is_guest = transport.shares_process and rank > 0

    def build() -> nn.Module:
        module = built[rank] = build_model(job)
        return module

    if is_guest:  # it joins both collective calls below, and gets the model once rank 0 has built it
        await raise_on_all(transport, None)
        return await run_on_all(transport, lambda: built[0])
    module = await run_on_all(transport, build)  # `built` refers to it only weakly
    module = await run_on_all(transport, partial(_copy_if_taken, job, rank))
    note_built_buffers(module)
    loan.callback(adapter_of(module).place_optimizer_state)  # which runs after `give_back`
    loan.callback(BorrowedModel(module).give_back)
    enter_training_mode(module)
    return module


def _find_original(job: JobPlan, rank: int) -> nn.Module | None:
    """Return the model of a lower virtual rank in this process if the builder gave `rank` the same model, or None."""
    module = job.built_modules.get(rank)
    for other_rank in range(rank):
        other = job.built_modules.get(other_rank)
        if other is not None and (other is module or adapter_of(other).shares_model(module)):
            return other
    return None


def _copy_if_taken(job: JobPlan, rank: int) -> nn.Module:
    original = _find_original(job, rank)
    if original is None:
        return job.built_modules[rank]
    try:
        return _copy_model(original)
    except Exception as error:
        raise OptionsError(
            f"virtual ranks need copies of the model, and copy.deepcopy fails ({error}): {_BUILDER_ADVICE}"
        ) from error


def _copy_model(original: nn.Module) -> nn.Module:
    """Return a copy that trains as the original does. `deepcopy` alone drops a parameter's hooks and attributes."""
    lazy = filter(is_lazy, original.buffers())  # which torch cannot copy
    memo: dict[int, Any] = {id(buffer): UninitializedBuffer().to(buffer.dtype) for buffer in lazy}
    duplicate: Callable[[Any], Any] = partial(copy_to, device=device_of(original), memo=memo)
    module: nn.Module = duplicate(original)
    copies = dict(module.named_parameters())
    parameters = dict(original.named_parameters())
    if untied := sorted(copies.keys() - parameters.keys()):  # as between a scripted layer and another
        raise ValueError(f"'{untied[0]}' is no longer tied")
    for name, new in copies.items():
        old = parameters[name]
        if is_lazy(old):
            continue
        if not new.is_leaf:  # TorchScript clones its parameters, so that their gradients would go to the original
            new.detach_()
        new.requires_grad_(old.requires_grad)
        vars(new).update(duplicate(vars(old)))
        if new.requires_grad:
            for hook in (backward_hooks(old) or {}).values():
                new.register_hook(_keep_from(original, duplicate(hook)))  # type: ignore[no-untyped-call]
            for hook in (accumulation_hooks(old) or {}).values():
                new.register_post_accumulate_grad_hook(_keep_from(original, duplicate(hook)))  # type: ignore[no-untyped-call]
    return module


def _keep_from(original: nn.Module, hook: Callable[[Tensor], Any]) -> Callable[[Tensor], Any]:
    """Return the gradient hook for a copy. It raises OptionsError if its closure leads to the original's weights."""

    @wraps(hook)
    def checked(tensor: Tensor) -> Any:
        with _forbid_weights(original):
            return hook(tensor)

    return checked


class _UseDetector(TorchFunctionMode):
    """Sets `is_used` when a torch function computes a tensor from one of `tensors`."""

    def __init__(self, tensors: Sequence[Tensor]) -> None:
        super().__init__()
        self._tensors = {id(tensor): tensor for tensor in tensors}
        self.is_used = False

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        result = func(*args, **kwargs or {})
        if not torch.compiler.is_compiling() and list_tensor_values([result]):
            inputs = list_tensor_values([*args, *(kwargs or {}).values()])
            self.is_used |= any(id(tensor) in self._tensors for tensor in inputs)
        return result


def forbid_original(job: JobPlan, rank: int) -> AbstractContextManager[None]:
    """Raise OptionsError if this virtual rank trains a model copy, but the `with` body uses the original's weights."""
    original = _find_original(job, rank)
    return nullcontext() if original is None else _forbid_weights(original)


@contextmanager
def _forbid_weights(original: nn.Module) -> Iterator[None]:
    with _UseDetector([weights for weights in original.parameters() if weights.requires_grad]) as detector:
        try:
            yield
        finally:
            if detector.is_used:
                raise OptionsError(
                    "virtual ranks train copies of the model, and the step, the loss or a hook reaches the original "
                    f"through a closure or a global variable: {_BUILDER_ADVICE}"
                )


def list_models(job: JobPlan, rank: int, module: nn.Module) -> list[nn.Module]:
    """Return the rank's model `module` and, if that is the copy of a virtual rank, the original."""
    original = _find_original(job, rank)
    return [module] if original is None else [module, original]


async def shape_and_place(
    transport: Transport, job: JobPlan, module: nn.Module, sample: ProbeBatch | None, device: torch.device
) -> None:
    """Move the model to `device`, and initialise its lazy modules by a forward pass. Raises OptionsError on all ranks.

    Lazy modules draw the random numbers that follow those of `build_model`. So a worker that shares rank 0's model,
    and has not built it, lets rank 0 go first.
    """
    is_guest = transport.shares_process and transport.rank > 0
    if is_guest:
        await raise_on_all(transport, None)
    await run_on_all(transport, partial(_shape_and_place, job, module, sample, device))
    if not is_guest:
        await raise_on_all(transport, None)


def _shape_and_place(job: JobPlan, module: nn.Module, sample: ProbeBatch | None, device: torch.device) -> None:
    if has_lazy_tensors(module) and sample is None:
        with torch.random.fork_rng(devices=[]):
            sample = read_first_batch(unsharded_copy(job))  # only workers have run a generator
    if sample is None or not has_lazy_tensors(module):
        place_model(module, device)
        return
    job = adapter_of(module).adapt_step(job, sample)
    if device != HOST:
        with suppress(Exception):  # if it can run where it was built, its weights do not depend on the device
            initialize_lazy_modules(module, partial(run_forward, job, module, sample))
    place_model(module, device)
    with user_code("the first forward pass of the model's lazy modules"):
        initialize_lazy_modules(module, partial(run_forward, job, module, sample))


async def collect_local_state(transport: Transport, state: LocalState) -> bool:
    """After training, send rank 0 what has changed in the model but was never synchronised.

    It comes from the first rank that has any. Every rank must call this. Returns whether this rank has got any.
    """
    if not state.is_collected:
        return False
    own = state.state_dict(persistent_only=True) if transport.rank else {}
    senders = [peer for peer in await all_gather_object(transport, transport.id if own else None) if peer is not None]
    if not senders:
        return False
    if transport.id == senders[0]:
        if not state.warns:
            state.warns = True
            state.find_changes()
        await BlobChannel(transport, transport.peers[tags.MASTER], tag=tags.LOCAL_STATE).send_tree(own)
    elif transport.rank == 0:
        channel = BlobChannel(transport, senders[0], tag=tags.LOCAL_STATE)
        with suppress(PeerLost):
            state.load_state_dict(await channel.receive_tree(f"peer {senders[0]}"))
            return True
    return False


def borrow_loss_modules(
    transport: Transport, job: JobPlan, module: nn.Module, loan: ExitStack, turn: LossTurn | None = None
) -> Loss:
    """Link the loss modules and a `StepState` to a rank's model; returns the loss that has them.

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
        modules = find_loss_modules(loss, models)
        for owner in modules.owners.values():
            if any(owner is other for other in given.owners.values()):
                _separate_state(owner, turn)
    loan.enter_context(link_loss_modules(module, modules))
    loan.enter_context(link_step_state(StepState(module, list_roots(loss, module), job.built_modules.values, turn)))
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
