"""Samples the CPU, memory and GPU load of this process on a background thread."""

from __future__ import annotations

import threading
import time

import psutil

from nnlo.reporting.profiling.gpus import GpuSampler, find_gpus

Series = dict[str, list[float]]

#: The most samples in a series; must be even.
MAX_SAMPLES = 512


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
        self._gpus: GpuSampler | None = find_gpus()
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
