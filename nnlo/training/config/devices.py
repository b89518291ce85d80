"""The options that choose the devices on which ranks compute."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Any

from nnlo.errors import OptionsError
from nnlo.options import Options, option

AUTO = "auto"
CPU = "cpu"
_DEVICE = re.compile(r"(?!cpu:)[a-z_]+(:\d+)?")


@dataclass(frozen=True, kw_only=True)
class DeviceArguments(Options):
    """Devices"""

    device: str = option(
        AUTO,
        help="what workers compute on: auto (GPUs if there are any), cpu, a type of device such as cuda, xpu or mps "
        "(the workers on a host share its GPUs evenly), or TYPE:N (GPU N of every host)",
        metavar="DEVICE",
    )
    max_gpus: int | None = option(
        None, help="GPUs to use on each host; 0 is --device cpu (default all, as with -1)", metavar="N", at_least=-1
    )
    master_gpu: bool = option(False, help="let the master's optimizer run on a GPU as well, if the job has any")
    deterministic: bool = option(
        False, help="let torch use only kernels that give the same bits in every run; a GPU may be slower with them"
    )
    compile: bool = option(False, help="run the training step through torch.compile, which takes a while at the start")

    def recorded(self) -> dict[str, Any]:
        optional = ("deterministic", "compile")
        return {name: value for name, value in super().recorded().items() if value or name not in optional}

    def check(self) -> None:
        if self.device not in (AUTO, CPU) and not _is_device(self.device):
            choices = "auto, cpu, cuda, cuda:N, or another type that torch knows, such as xpu or mps"
            raise OptionsError(f"--device: unknown value {self.device!r}: choose one of {choices}")
        if self.max_gpus == 0:
            if self.gpu_type or self.master_gpu:
                raise OptionsError("--max-gpus 0 leaves no GPU for --device or --master-gpu: drop one of them")
            object.__setattr__(self, "device", CPU)
        if self.max_gpus in (0, -1):
            object.__setattr__(self, "max_gpus", None)
        if self.max_gpus is not None and self.gpu_index is not None:
            raise OptionsError(f"--max-gpus has no effect with --device {self.device}: drop one of them")

    @property
    def requires_gpu(self) -> bool:
        return self.device not in (AUTO, CPU) or self.max_gpus is not None

    @property
    def gpu_type(self) -> str | None:
        """The type of device that is named; None for auto and cpu."""
        return None if self.device in (AUTO, CPU) else self.device.partition(":")[0]

    @property
    def gpu_index(self) -> int | None:
        """The number of the GPU in `TYPE:N`; None if none is given."""
        _, _, number = self.device.partition(":")
        return int(number) if number else None


def _is_device(name: str) -> bool:
    import torch  # `nnlo doctor` imports this module also where torch is broken

    try:
        torch.device(name)
    except RuntimeError:
        return False
    return bool(_DEVICE.fullmatch(name))
