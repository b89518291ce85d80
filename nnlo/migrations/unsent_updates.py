"""Version 0.13.0 stored the unsent update of a pipelined worker without its effect on the running statistics."""

from __future__ import annotations

from dataclasses import replace

from torch import Tensor

from nnlo.comm.messages import Header
from nnlo.model.running_statistics import RunningStatistics
from nnlo.roles.server.wire import WireFormat
from nnlo.tensors.placement import HOST


def add_effect(message: Tensor, wire: WireFormat) -> Tensor:
    """Such an update in the format `wire`, with an effect that changes nothing. Any other message stays as it is."""
    earlier = replace(wire, layout=replace(wire.layout, norms=()))
    if not wire.layout.norms or len(message) != earlier.update_bytes:
        return message
    stored = earlier.update_arena(message)
    update = wire.update_arena(message.new_zeros(wire.update_bytes))
    replace(Header.read(stored.memory), nbytes=wire.update_bytes).write(update.memory)
    update.sums.copy_(stored.sums)
    update.copy_buffers(stored)
    update.payload.copy_(stored.payload)
    RunningStatistics(wire.layout, HOST).read_effect(update.effect).decay.fill_(1.0)
    return update.storage
