"""The stand-in's streams and events, with the names of torch.cuda's.

Kernels run at once, but a copy from or to pinned memory is as late as it may be. Until it is waited for, its target
holds bytes of 0xFF, which are NaN or -1. `MissingWait` is raised if its source has changed by then, and if a side
stream uses memory that a kernel has used, without having waited for that kernel.
"""

import threading
from collections import Counter
from contextlib import contextmanager

import torch

#: "to device" and "to host" in bytes, and "blocking" in calls.
COUNT = Counter()
_LOCK = threading.RLock()
_THREAD = threading.local()


class MissingWait(AssertionError):
    """On a real device, the result would depend on timing."""


def _bytes(tensor):
    return tensor.clone(memory_format=torch.contiguous_format).reshape(-1).view(torch.uint8)


class Transfer:
    """A copy in flight, between host tensors that stand for the two sides.

    Its side on the device is settled once the default stream has waited for it, its side on the host once the host has.
    """

    def __init__(self, target, source, to_device):
        self.target = target
        self.source = source
        self.values = source.clone()
        self.to_device = to_device
        self.open_sides = {"device", "host"}
        ones = torch.full((target.element_size(),), 0xFF, dtype=torch.uint8)
        target.copy_(ones.view(target.dtype)[0] if target.dtype is not torch.bool else ones[0])

    def settle(self, side):
        if side not in self.open_sides:
            return
        self.open_sides.remove(side)
        if (side == "device") == self.to_device:
            self.target.copy_(self.values)
        elif not torch.equal(_bytes(self.source), _bytes(self.values)):
            raise MissingWait(f"the source of a copy has changed on the {side} before the copy was waited for")


class Stream:
    """`kernels` is the number of kernels of the default stream that come before this stream's next work."""

    def __init__(self, device=None, priority=0):
        self.transfers = []
        self.kernels = 0

    def add(self, *transfers):
        with _LOCK:
            self.transfers = [one for one in dict.fromkeys([*self.transfers, *transfers]) if one.open_sides]
            for transfer in transfers if self is DEFAULT else ():
                transfer.settle("device")

    def record_event(self, event=None):
        event = event or Event()
        event.record(self)
        return event

    def wait_event(self, event):
        self.kernels = max(self.kernels, event.kernels)
        self.add(*event.transfers)

    def wait_stream(self, stream):
        self.wait_event(stream.record_event())

    def synchronize(self):
        self.record_event().synchronize()


class Event:
    def __init__(self, **_):
        self.transfers = []
        self.kernels = 0
        self._was_queried = False

    def record(self, stream=None):
        stream = stream or current_stream()
        self.transfers = list(stream.transfers)
        self.kernels = stream.kernels
        self._was_queried = False

    def wait(self, stream=None):
        (stream or current_stream()).wait_event(self)

    def synchronize(self):
        """Counts as blocking unless the host has already waited for all that came before the event."""
        COUNT["blocking"] += not self._is_done()
        self._finish()

    def query(self):
        """Who asks a second time has waited without blocking."""
        if self._was_queried:
            self._finish()
        self._was_queried = True
        return self._is_done()

    def _is_done(self):
        return self.kernels <= _FINISHED.kernels and not any(transfer.open_sides for transfer in self.transfers)

    def _finish(self):
        with _LOCK:
            _FINISHED.kernels = max(_FINISHED.kernels, self.kernels)
            for transfer in self.transfers:
                transfer.settle("device")
                transfer.settle("host")


DEFAULT = Stream()
#: What the host has waited for.
_FINISHED = Stream()
_SIDE_STREAMS = set()
#: For the address of each storage on the device, the number of the last kernel of the default stream that used it.
_LAST_USE = {}


def current_stream(device=None):
    return getattr(_THREAD, "stream", DEFAULT)


@contextmanager
def stream(chosen):
    before = current_stream()
    _SIDE_STREAMS.add(chosen)
    _THREAD.stream = chosen
    try:
        yield
    finally:
        _THREAD.stream = before


def synchronize(device=None):
    everything = Stream()
    for one in (DEFAULT, *_SIDE_STREAMS):
        everything.wait_stream(one)
    everything.synchronize()


def block():
    """A call that returns only when the current stream is empty."""
    COUNT["blocking"] += 1
    current_stream().record_event()._finish()


def note_allocation(address):
    _LAST_USE.pop(address, None)


def note_use(addresses):
    """The current stream uses the storages at these addresses."""
    current = current_stream()
    if current is DEFAULT:
        DEFAULT.kernels += 1
        _LAST_USE.update(dict.fromkeys(addresses, DEFAULT.kernels))
    elif any(_LAST_USE.get(address, 0) > max(current.kernels, _FINISHED.kernels) for address in addresses if address):
        raise MissingWait("a side stream uses memory without waiting for the kernels that have used it")
