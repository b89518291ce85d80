"""What a worker's exchange holds, and the most that it may send."""

import torch

from nnlo.comm.base import Transport
from nnlo.comm.virtual.collectives import VirtualRequest


def held_bytes(exchange, model=None):
    """The memory of all tensors that an exchange reaches, apart from those of the model and the algorithm."""
    storages = {}
    seen = set()

    def visit(value):
        if id(value) in seen or isinstance(value, Transport | VirtualRequest):  # which reach all ranks
            return
        seen.add(id(value))
        if isinstance(value, torch.Tensor):
            storages[value.untyped_storage().data_ptr()] = value.untyped_storage().nbytes()
        elif isinstance(value, dict | list | tuple):
            for part in value.values() if isinstance(value, dict) else value:
                visit(part)
        elif type(value).__module__.startswith("nnlo.") and hasattr(value, "__dict__"):
            visit(vars(value))

    visit(model and [model.x, model.gradient, model.update, model.state])
    before = sum(storages.values())
    visit(exchange)
    return sum(storages.values()) - before


def most_bytes(name, codec, workers):
    if name.startswith("topk"):
        return min((workers - 1) * codec.nbytes, round(2 * (workers - 1) / workers * 4 * codec.layout.numel))
    return 2.1 * codec.nbytes
