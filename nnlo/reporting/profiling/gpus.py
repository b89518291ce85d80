"""The load of the GPUs that this process may use, from NVIDIA's management library (NVML) if it is installed."""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from nnlo.logs import LOG

DEVICE_FOLDER = Path("/dev")


class GpuSampler:
    """GPUs to sample; `handles` are those of `library`, the module pynvml, by device number or UUID."""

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


def find_gpus() -> GpuSampler | None:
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
        return GpuSampler(pynvml, visible_handles(pynvml))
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
