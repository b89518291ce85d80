"""The stand-in's streams and events, with the names of torch.cuda's.

A stream is a queue, and all in it ends as late as it may: not before the host waits for it. So `Event.query` tells a
test whether the device still has work at some point of a script, or idles. Only the kernels of `work` take time.

A kernel's values are there at once, unlike those of a copy from or to pinned memory. Until it is waited for, its target
holds bytes of 0xFF, which are NaN or -1. `MissingWait` is raised if its source has changed by then, and if a side
stream uses memory that a kernel has used, without having waited for that kernel.
"""

import threading
import time
from collections import Counter
from contextlib import contextmanager

import torch

#: "to device" and "to host" in bytes, and the waits of the host: "blocking" calls, and "polled" collectives.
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
    """This stream's next work follows so many `kernels` of the default stream, and the time `ends_at`."""

    def __init__(self, device=None, priority=0):
        self._device = device
        self.transfers = []
        self.kernels = 0
        self.ends_at = 0.0

    @property
    def device(self):
        """The default stream serves all devices of the stand-in."""
        return self._device or torch.device("standin", torch.accelerator.current_device_index())

    def add(self, *transfers):
        with _LOCK:
            self.transfers = [one for one in dict.fromkeys([*self.transfers, *transfers]) if one.open_sides]
            for transfer in transfers if self is DEFAULT else ():
                transfer.settle("device")

    def settle(self):
        """A kernel of this stream sees the copies that the stream has queued or waited for."""
        with _LOCK:
            for transfer in self.transfers:
                transfer.settle("device")

    def record_event(self, event=None):
        event = event or Event()
        event.record(self)
        return event

    def wait_event(self, event):
        self.kernels = max(self.kernels, event.kernels)
        self.ends_at = max(self.ends_at, event.ends_at)
        self.add(*event.transfers)

    def wait_stream(self, stream):
        self.wait_event(stream.record_event())

    def synchronize(self):
        self.record_event().synchronize()


class Event:
    def __init__(self, enable_timing=False, **_):
        self.transfers = []
        self.kernels = 0
        self.ends_at = 0.0
        self._is_timed = enable_timing

    def record(self, stream=None):
        stream = stream or current_stream()
        self.transfers = list(stream.transfers)
        self.kernels = stream.kernels
        self.ends_at = max(stream.ends_at, time.monotonic())

    def wait(self, stream=None):
        (stream or current_stream()).wait_event(self)

    def synchronize(self, kind="blocking"):
        """Counts as a wait unless the host has already waited for all that came before the event."""
        COUNT[kind] += not self.query()
        self._finish()

    def query(self):
        with _LOCK:  # another thread may be within a copy
            is_awaited = self.kernels <= _FINISHED.kernels and not any(one.open_sides for one in self.transfers)
        return is_awaited and self.ends_at <= time.monotonic()

    def elapsed_time(self, end):
        if not all(event._is_timed and event.query() for event in (self, end)):
            raise RuntimeError("both events must be completed, and created with enable_timing=True")
        return 1000 * (end.ends_at - self.ends_at)

    def _finish(self):
        with _LOCK:
            _FINISHED.kernels = max(_FINISHED.kernels, self.kernels)
            for transfer in self.transfers:
                transfer.settle("device")
                transfer.settle("host")
        if (seconds := self.ends_at - time.monotonic()) > 0:
            time.sleep(seconds)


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


def work(seconds=0.0):
    """Queue a kernel that takes so long; returns the event of its end."""
    note_use([])
    current = current_stream()
    current.ends_at = max(current.ends_at, time.monotonic()) + seconds
    return current.record_event()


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
