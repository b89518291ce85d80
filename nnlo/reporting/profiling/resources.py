"""Samples the CPU, memory and GPU load of this process on a background thread.

The load of the GPUs comes from NVIDIA's management library (NVML), if that library is installed.
"""

from __future__ import annotations

import math
import os
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil

from nnlo.logs import LOG

Series = dict[str, list[float]]

#: The most samples in a series; must be even.
MAX_SAMPLES = 512
DEVICE_FOLDER = Path("/dev")


class SampleSeries:
    """Columns of equal length. At MOST_SAMPLES, pairs of samples are merged: their mean, at the later one's time."""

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
    """Samples the process every `interval` seconds of real time; the interval doubles whenever samples are merged."""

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


class _GpuSampler:
    """Samples GPUs. `library` is the module pynvml, and `handles` has its handles by device number or UUID."""

    def __init__(self, library: Any, handles: Mapping[str, Any]) -> None:
        self._library = library
        self._handles = dict(handles)

    def sample(self) -> dict[str, float]:
        """Each GPU's utilisation in percent and used memory in bytes; NaN if the device does not report it."""
        nvml = self._library
        values = {}
        for name, handle in self._handles.items():
            values[f"gpu{name}_percent"] = self._query(lambda gpu: nvml.nvmlDeviceGetUtilizationRates(gpu).gpu, handle)
            values[f"gpu{name}_memory_bytes"] = self._query(lambda gpu: nvml.nvmlDeviceGetMemoryInfo(gpu).used, handle)
        return values

    def _query(self, read: Callable[[Any], float], handle: Any) -> float:
        try:
            return float(read(handle))
        except self._library.NVMLError:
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
