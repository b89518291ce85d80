"""Profiling a run: where its time goes, the timeline of its ranks and the load of its processes."""

from __future__ import annotations

import math
import os
import threading
import time
import weakref
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import psutil

from nnlo.comm.agreement import all_gather_object
from nnlo.comm.base import Transport
from nnlo.comm.trace import Mark, RecordingTrace, TimingTrace, max_spans_per_rank
from nnlo.logs import LOG
from nnlo.reporting.profiling.timeline import RankSpans, gather_spans, split_time
from nnlo.training.config.monitoring import MonitoringArguments
from nnlo.training.history import peak_memory

Series = dict[str, list[float]]

#: The most samples in a series; must be even.
MAX_SAMPLES = 512
DEVICE_FOLDER = Path("/dev")


class ProfilingSession:
    """A context that records the timeline and the load, as far as `options` ask for them.

    With `one_process`, all ranks run in this process, so only rank 0 reports its load.
    """

    def __init__(self, options: MonitoringArguments, one_process: bool) -> None:
        self._options = options
        self._one_process = one_process
        self._monitor: ResourceMonitor | None = None
        self._starts: dict[int, Mark] = {}  # by peer id, since several ranks may share this process

    def __enter__(self) -> ProfilingSession:
        if self._options.monitor is not None:
            self._monitor = ResourceMonitor(self._options.monitor)
            self._monitor.start()
        return self

    def __exit__(self, *_: object) -> None:
        if self._monitor is not None:
            self._monitor.stop()

    def begin(self, transport: Transport) -> None:
        """Time this rank's spans from now on, and keep them if a timeline is asked for."""
        clock = partial(type(transport).clock, weakref.proxy(transport))  # a cycle would hold its shared memory
        if self._options.timeline:
            transport.trace = RecordingTrace(clock, max_spans_per_rank(transport.size))
        else:
            transport.trace = TimingTrace(clock)
        self._starts[transport.id] = transport.trace.now()

    def end_setup(self, transport: Transport) -> None:
        """Count all that this rank has done since `begin` as its set-up."""
        transport.trace.add("setup", self._starts[transport.id])

    async def end(self, transport: Transport, is_worker: bool = False) -> tuple[dict[str, Any], list[RankSpans]]:
        """The entries for the history and, on rank 0, the spans of all ranks; every rank has to call this."""
        trace = transport.trace
        assert isinstance(trace, TimingTrace)
        seconds = transport.clock() - self._starts[transport.id][0]
        monitor = None if self._one_process and transport.rank else self._monitor
        own = {
            "id": str(transport.id),
            "peak": peak_memory(),
            "series": monitor.series() if monitor else None,
            "is_recording": trace.is_recording,
            "seconds": trace.seconds if is_worker else None,
        }
        gathered = await all_gather_object(transport, own)
        entries: dict[str, Any] = {"peak_memory_bytes": {rank["id"]: rank["peak"] for rank in gathered}}
        if transport.rank == 0:
            workers = [rank["seconds"] for rank in gathered if rank["seconds"] is not None]
            entries["time_spent"] = split_time(seconds, trace.seconds, workers)
        if monitored := {rank["id"]: rank["series"] for rank in gathered if rank["series"]}:
            entries["monitor"] = monitored
        if isinstance(trace, RecordingTrace) and all(rank["is_recording"] for rank in gathered):
            ranks = await gather_spans(transport, trace)
            if dropped := sum(rank.dropped for rank in ranks):
                text = "the timeline holds the newest %s spans of each rank: %s older spans were dropped"
                LOG.info(text, max(len(rank.spans) for rank in ranks), dropped)
            return entries, ranks
        if trace.is_recording:
            LOG.warning("no timeline is written, since only some ranks have --timeline: give it to all ranks")
        return entries, []


class SampleSeries:
    """Columns of equal length. At MAX_SAMPLES, pairs of samples are merged: their mean, at the later one's time."""

    def __init__(self) -> None:
        self.columns: Series = {}

    def __len__(self) -> int:
        return len(self.columns.get("seconds", ()))

    def add(self, seconds: float, metrics: dict[str, float]) -> bool:
        """Add a sample; returns whether the samples were merged because there were too many."""
        for name, value in {"seconds": seconds, **metrics}.items():
            self.columns.setdefault(name, []).append(value)
        if len(self) < MAX_SAMPLES:
            return False
        times = self.columns["seconds"][1::2]
        self.columns = {name: _average_pairs(values) for name, values in self.columns.items()} | {"seconds": times}
        return True


def _average_pairs(values: list[float]) -> list[float]:
    return [(first + second) / 2 for first, second in zip(values[::2], values[1::2], strict=True)]


class ResourceMonitor:
    """Samples the CPU, memory and GPU load of this process on a background thread, every `interval` seconds.

    The interval doubles whenever samples are merged. NVIDIA's management library (NVML) tells the load of the GPUs.
    """

    def __init__(self, interval: float) -> None:
        self._interval = interval
        self._samples = SampleSeries()
        self._lock = threading.Lock()
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._run, name="monitor", daemon=True)

    def start(self) -> None:
        self._start_time = time.perf_counter()
        self._process = psutil.Process()
        self._process.cpu_percent()  # the first call begins the measurement
        self._gpus: _GpuSampler | None = find_gpus()
        self._thread.start()

    def stop(self) -> None:
        self._ended.set()
        self._thread.join()

    def _run(self) -> None:
        while not self._ended.wait(self._interval):
            self._sample()

    def _sample(self) -> None:
        with self._lock:
            metrics = {
                "cpu_percent": self._process.cpu_percent(),
                "memory_bytes": float(self._process.memory_info().rss),
            }
            metrics |= self._gpus.sample() if self._gpus else {}
            if self._samples.add(time.perf_counter() - self._start_time, metrics):
                self._interval *= 2

    def series(self) -> Series:
        """The samples so far, at least one: a list of "seconds" since the start, and one for each quantity."""
        if not len(self._samples):
            self._sample()
        with self._lock:
            return {name: [round(value, 3) for value in values] for name, values in self._samples.columns.items()}


@dataclass(frozen=True)
class _GpuSampler:
    """Samples GPUs. `library` is the module pynvml, and `handles` has its handles by device number or UUID."""

    library: Any
    handles: Mapping[str, Any]

    def sample(self) -> dict[str, float]:
        """Each GPU's utilisation in percent and used memory in bytes; NaN if the device does not report it."""
        nvml = self.library
        values = {}
        for name, handle in self.handles.items():
            values[f"gpu{name}_percent"] = self._query(lambda gpu: nvml.nvmlDeviceGetUtilizationRates(gpu).gpu, handle)
            values[f"gpu{name}_memory_bytes"] = self._query(lambda gpu: nvml.nvmlDeviceGetMemoryInfo(gpu).used, handle)
        return values

    def _query(self, read: Callable[[Any], float], handle: Any) -> float:
        try:
            return float(read(handle))
        except self.library.NVMLError:
            return math.nan


def find_gpus() -> _GpuSampler | None:
    """The GPUs of this process; None if there are none or if they cannot be queried, which is logged."""
    if not any(DEVICE_FOLDER.glob("nvidia[0-9]*")):
        return None
    try:
        import pynvml
    except ImportError:
        LOG.info("--monitor: no GPU metrics without nvidia-ml-py: pip install nvidia-ml-py")
        return None
    try:
        pynvml.nvmlInit()
        return _GpuSampler(pynvml, visible_handles(pynvml))
    except pynvml.NVMLError as error:
        LOG.info("--monitor: no GPU metrics: %s", error)
        return None


def visible_handles(library: Any) -> dict[str, Any]:
    """The handles of the devices in CUDA_VISIBLE_DEVICES, by number or UUID; all devices if it is not set."""
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    numbers = range(library.nvmlDeviceGetCount())
    by_name = {}
    device_names = map(str, numbers) if visible is None else (word.strip() for word in visible.split(","))
    for name in device_names:
        with suppress(library.NVMLError):
            if name.isdigit():
                by_name[name] = library.nvmlDeviceGetHandleByIndex(int(name))
            elif name:
                by_name[name] = library.nvmlDeviceGetHandleByUUID(name.encode())
    return by_name
