"""The options that choose the devices on which ranks compute."""

from __future__ import annotations

import re
from dataclasses import dataclass

from nnlo.errors import OptionsError
from nnlo.options import Options, option

AUTO = "auto"
CPU = "cpu"
_DEVICE = re.compile(r"auto|cpu|cuda(:\d+)?")


@dataclass(frozen=True, kw_only=True)
class DeviceArguments(Options):
    """Devices"""

    device: str = option(
        AUTO,
        help="what workers compute on: cpu, cuda (the workers on a host share its GPUs evenly), cuda:N (GPU N of every "
        "host), or auto (GPUs if there are any)",
        metavar="DEVICE",
    )
    max_gpus: int | None = option(None, help="GPUs to use on each host (default all)", metavar="N", at_least=1)
    master_gpu: bool = option(False, help="let rank 0 validate on a GPU as well, if the job has any")

    def check(self) -> None:
        if not _DEVICE.fullmatch(self.device):
            raise OptionsError(f"--device: unknown value {self.device!r}: choose one of auto, cpu, cuda, cuda:N")
        for flag, is_set in (("--max-gpus", self.max_gpus is not None), ("--master-gpu", self.master_gpu)):
            if is_set and self.device == CPU:
                raise OptionsError(f"{flag} has no effect with --device cpu: drop one of them")
        if self.max_gpus is not None and self.gpu_index is not None:
            raise OptionsError(f"--max-gpus has no effect with --device {self.device}: drop one of them")

    @property
    def requires_gpu(self) -> bool:
        """Whether GPUs are required."""
        return self.device not in (AUTO, CPU) or self.max_gpus is not None

    @property
    def gpu_index(self) -> int | None:
        """The number of the GPU in `cuda:N`; None if none is given."""
        _, _, number = self.device.partition(":")
        return int(number) if number else None
