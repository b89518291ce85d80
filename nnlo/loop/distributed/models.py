"""Tracks the prepared models that use FSDP (`fully_shard`) or `DistributedDataParallel`.

DDP and FSDP2 cannot average gradients after the backward pass. So `run.no_sync()` is ignored for a batch that may be
the last of its pass. The end of a stream is not known in advance, so that affects every batch of a stream.
"""

from __future__ import annotations

import io
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pickle import PicklingError
from typing import Any

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from nnlo.comm.base import Transport
from nnlo.errors import TrainingError
from nnlo.runtime.rng import isolated_rng
from nnlo.storage.serialize import save_to_bytes
from nnlo.tensors.sharded import is_sharded, list_sharded_modules
from nnlo.torch_compat import COMPILED_MODULE


def unwrap(model: nn.Module) -> nn.Module:
    """Return the module inside a `DistributedDataParallel`, even a compiled one; return any other model unchanged."""
    wrapper = getattr(model, COMPILED_MODULE, model) if isinstance(model, nn.Module) else model
    inner: nn.Module = wrapper.module if isinstance(wrapper, DistributedDataParallel) else model
    return inner


def find_roots(model: nn.Module) -> list[nn.Module]:
    """Return the outermost DDP or FSDP modules in `model`, whose forward passes may run collectives."""
    sharded = set(list_sharded_modules(model))
    roots: list[nn.Module] = []
    inner: set[nn.Module] = set()
    for module in model.modules():
        if module not in inner and (module in sharded or isinstance(module, DistributedDataParallel)):
            roots.append(module)
            inner.update(module.modules())
    return roots


class DistributedModels:
    """The DDP and FSDP submodules of the prepared models, whose forward and backward passes need all workers.

    A worker that evaluates while others do not, as with the last batch of a validation, sends them its inputs. They
    run the same forward pass wherever they wait, and drop the result.

    Attributes:
        roots: The outermost of these modules. The number of a root is its index plus 1.
        parameters: The parameters whose gradients torch averages.
        mesh: The device mesh of the sharded parameters; None if there are none.
        holds_gradients: Whether FSDP keeps gradients that are in no `.grad` yet, and so in no checkpoint.
        inputs: The arguments and keywords of the evaluation that this worker is about to run.
        is_following: Whether this worker is running a forward pass only to take part in another worker's evaluation.
    """

    def __init__(self) -> None:
        self.roots: list[Any] = []
        self.parameters: dict[nn.Parameter, None] = {}
        self.mesh: Any = None
        self.holds_gradients = False
        self.inputs: Any = None
        self.is_following = False
        self._sharded: list[Any] = []
        self._device = torch.device("cpu")

    @property
    def is_sharded(self) -> bool:
        return bool(self._sharded)

    def add(self, root: nn.Module, device: torch.device) -> None:
        self._device = device
        self.roots.append(root)
        self._sharded += list_sharded_modules(root)
        self.reshard()
        if isinstance(root, DistributedDataParallel):  # which averages what was trainable when it was built
            named = root.module.named_parameters()
            own = [part for name, part in named if part.requires_grad and name not in root.parameters_to_ignore]
        else:
            own = list(filter(is_sharded, root.parameters()))
        self.parameters |= dict.fromkeys(own)

    def reshard(self) -> None:
        """Reshard all FSDP modules, since a forward pass may leave parameters all-gathered. All workers call this."""
        for module in self._sharded:
            module.reshard()

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        """Turn off DDP's and FSDP's gradient synchronisation within this context, for gradient accumulation."""
        with ExitStack() as contexts:
            for root in self.roots:
                if isinstance(root, DistributedDataParallel):
                    contexts.enter_context(root.no_sync())
                else:
                    root.set_requires_gradient_sync(False)
                    contexts.callback(root.set_requires_gradient_sync, True)
            yield

    async def share_evaluation(self, transport: Transport, numbers: Sequence[int]) -> bool:
        """If only some workers want to evaluate a DDP or FSDP model, have the others run that forward pass too.

        All workers call this. `numbers` has the number of the root that each wants to evaluate; 0 for any other call.

        Returns:
            Whether this worker has followed the evaluation, and has to make its own call again.
        """
        if len(set(numbers)) == 1:
            return False
        number = next(filter(None, numbers))
        root = self.roots[number - 1]
        own = self._encode_evaluation(root) if transport.rank == numbers.index(number) else b""
        message = b"".join(await transport.all_gather_bytes(own))
        if numbers[transport.rank] == number:
            return False
        self._follow_evaluation(root, message)
        return True

    def _encode_evaluation(self, root: nn.Module) -> bytes:
        kind = self._device.type
        autocast = torch.get_autocast_dtype(kind) if torch.is_autocast_enabled(kind) else None
        try:
            return save_to_bytes([*self.inputs, [module.training for module in root.modules()], autocast])
        except (PicklingError, AttributeError, TypeError) as error:
            raise TrainingError(
                f"only some workers run a model that torch distributes, and its inputs cannot be sent to the others "
                f"({error}): run it equally often on all workers"
            ) from error

    def _follow_evaluation(self, root: nn.Module, message: bytes) -> None:
        arguments, keywords, modes, autocast = load_on_device(message, self._device)
        with ExitStack() as contexts, torch.no_grad(), isolated_rng(0):
            for module, training in zip(root.modules(), modes, strict=True):
                contexts.callback(setattr, module, "training", module.training)
                module.training = training
            contexts.enter_context(torch.autocast(self._device.type, autocast, enabled=autocast is not None))
            contexts.callback(setattr, self, "is_following", False)
            self.is_following = True
            root(*arguments, **keywords)


def load_on_device(message: bytes, device: torch.device) -> Any:
    """Unpickle another worker's `message`, and put the tensors that were on its GPU on `device`."""

    def place(storage: Any, location: str) -> Any:
        return storage if location == "cpu" else storage.to(device=device)

    return torch.load(io.BytesIO(message), map_location=place, weights_only=False)
