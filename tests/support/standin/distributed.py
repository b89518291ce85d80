"""The stand-in's backend of torch.distributed: gloo on the device's memory, so nothing crosses to the host.

As with NCCL, tensors of the host are refused, and a result may be used only after `wait`: until then it is NaN or 255.
A collective ends after the work that all ranks have queued before it, and `wait` holds up the stream, not the host.
torch cannot combine a group in Python with gloo, so for "cpu:gloo,standin:standin_ccl" this group takes both.
"""

import time

import torch
import torch.distributed as dist

from tests.support.standin import streams
from tests.support.standin.kernels import NAME, on_host

BACKEND = "standin_ccl"


class _Work(dist.Work):
    def __init__(self, gloo, work, targets, results, outputs=()):
        super().__init__()
        self._outputs = list(outputs)
        self._end = streams.current_stream().record_event()
        self._ends_at = torch.tensor([self._end.ends_at], dtype=torch.float64, device="cpu")
        self._works = [work, gloo.allreduce([self._ends_at], dist.ReduceOp.MAX)]
        self._pairs = list(zip(targets, results, strict=True))
        for target in targets:
            target.fill_(torch.nan if target.is_floating_point() else 255)

    def is_completed(self):
        if not all(work.is_completed() for work in self._works) or time.monotonic() < self._ends_at.item():
            return False
        self._end.synchronize("polled")
        return True

    def wait(self, timeout=None):
        for work in self._works:
            work.wait()
        self._end.ends_at = self._ends_at.item()
        self._end.wait()
        for target, result in self._pairs:
            target.copy_(result)
        return True

    def get_future(self):
        """For DDP, whose all-reduce thus does not overlap with the backward pass here."""
        self.wait()
        future = torch.futures.Future()
        future.set_result(self._outputs)
        return future


def _memory_of(tensors):
    if any(tensor.is_cpu for tensor in tensors) and "cpu:" not in dist.get_backend_config():
        raise RuntimeError("No backend type associated with device type cpu")
    return [on_host(tensor).data for tensor in tensors]


class _Group(dist.ProcessGroup):
    def __init__(self, store, rank, size, timeout):
        super().__init__(rank, size)
        self._gloo = dist.ProcessGroupGloo(store, rank, size, timeout)
        self._store = store

    def get_group_store(self):
        return self._store

    def getBackendName(self):
        return BACKEND

    def setGroupName(self, name):
        self._name = name

    def getGroupName(self):
        return self._name

    def allreduce(self, tensors, options):
        targets = _memory_of(tensors)
        sums = [target.clone() for target in targets]
        return _Work(self._gloo, self._gloo.allreduce(sums, options), targets, sums, tensors)

    def allgather(self, tables, tensors, options=None):
        targets = _memory_of(tables[0])
        rows = [torch.empty_like(target) for target in targets]
        return _Work(
            self._gloo, self._gloo.allgather([rows], [own.clone() for own in _memory_of(tensors)]), targets, rows
        )

    def all_gather_single(self, table, tensor, options=None):
        return self.allgather([list(table.view(self.size(), -1))], [tensor.view(-1)])

    def all_gather_single_coalesced(self, tables, tensors, options=None):
        for table, tensor in zip(tables, tensors, strict=True):
            work = self.all_gather_single(table, tensor)
            work.wait()
        return work

    allgather_into_tensor_coalesced = all_gather_single_coalesced  # its name in older versions of torch

    def reduce_scatter_single(self, part, whole, options):
        target, source = _memory_of([part, whole])
        sums = source / self.size() if options.reduceOp == dist.ReduceOp.AVG else source.clone()
        return _Work(self._gloo, self._gloo.allreduce([sums]), [target], [sums.chunk(self.size())[self.rank()]])

    def broadcast(self, tensors, options):
        targets = _memory_of(tensors)
        copies = [target.clone() for target in targets]
        return _Work(self._gloo, self._gloo.broadcast(copies, options), targets, copies)

    def alltoall_base(self, incoming, outgoing, incoming_sizes, outgoing_sizes, options):
        target, source = _memory_of([incoming, outgoing])
        rows = torch.empty_like(target)
        work = self._gloo.alltoall_base(rows, source.clone(), incoming_sizes, outgoing_sizes, options)
        return _Work(self._gloo, work, [target], [rows])

    all_to_all_single = alltoall_base  # its name in newer versions of torch


def register_backend():
    dist.Backend.register_backend(BACKEND, _Group, devices=[NAME])
