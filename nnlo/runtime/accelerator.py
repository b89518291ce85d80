"""The accelerator that torch was built for, of any kind: CUDA, ROCm, XPU, MPS, or one that a package registers."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import cache
from pathlib import Path
from typing import Any, Protocol

import torch
from torch import Tensor

from nnlo.torch_compat import is_lost_by_fork

#: The variables by which launchers hide some of a host's devices from a process.
_MASKS = ("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES", "ZE_AFFINITY_MASK")
#: The values of such a variable that hide all devices. Slurm gives the last to a step without GPUs.
_HIDING_MASKS = ("", "-1", "none", "nodevfiles")
#: Slurm's variables with the indices of a job's GPUs, and those with their number, as in "4" or "a100:4".
_SLURM_INDICES = ("SLURM_STEP_GPUS", "SLURM_JOB_GPUS")
_SLURM_COUNTS = ("SLURM_GPUS", "SLURM_GPUS_PER_NODE", "SLURM_GPUS_PER_TASK")


def accelerator_type() -> str | None:
    """The device type of the accelerator, such as "cuda"; None if this process sees none."""
    accelerator = torch.accelerator.current_accelerator() if torch.accelerator.is_available() else None
    return accelerator.type if accelerator else None


def count_devices() -> int:
    """The number of devices that this process sees. Creates no context, which would take up their memory."""
    kind = accelerator_type()
    return int(torch.get_device_module(kind).device_count()) if kind else 0


def visibility_mask() -> str:
    """How the launcher has limited the devices of this process; empty if it has not."""
    return ";".join(os.environ[name] for name in _MASKS if name in os.environ)


def find_gpu_allotter() -> str | None:
    """The batch system whose variables show that this job was given GPUs; None if there is none, or they are hidden.

    A list in CUDA_VISIBLE_DEVICES shows nothing by itself, since many scripts and profiles set one on any host.
    """
    variables = os.environ
    if any(variables[name].strip().lower() in _HIDING_MASKS for name in _MASKS if name in variables):
        return None
    if "SLURM_GPUS_ON_NODE" in variables:
        return "Slurm" if _counts_gpus("SLURM_GPUS_ON_NODE") else None
    if any(map(variables.get, _SLURM_INDICES)) or any(map(_counts_gpus, _SLURM_COUNTS)):
        return "Slurm"
    mask = visibility_mask()
    if "LSB_JOBID" in variables and variables.get("CUDA_VISIBLE_DEVICES_ORIG"):
        return "LSF"
    if "JSM_NAMESPACE_RANK" in variables and mask:  # jsrun sets the mask of each resource set
        return "LSF"
    if "PBS_JOBID" in variables and (mask.startswith(("GPU-", "MIG-")) or _counts_gpus("PBS_NGPUS") or _has_gpu_file()):
        return "PBS"
    return None


def _counts_gpus(variable: str) -> bool:
    return re.search(r"(^|[:,])[1-9]\d*($|,)", os.environ.get(variable, "")) is not None


def _has_gpu_file() -> bool:
    """Whether Torque lists a GPU for this job. It names the file in jobs without GPUs too."""
    with suppress(KeyError, OSError):
        return bool(Path(os.environ["PBS_GPUFILE"]).read_bytes().strip())
    return False


def explain_missing_gpus() -> str:
    """Say what torch was built for, and why such a build may see none of the GPUs that its host has."""
    name = f"torch {torch.__version__}"
    container = "a container may lack the GPUs"
    if torch.version.hip:
        causes = "the GPUs may not be AMD's, the driver may not fit (see rocm-smi), /dev/kfd may not be readable"
        return f"{name} is built for ROCm {torch.version.hip}: {causes}, or {container} (apptainer --rocm)"
    if torch.version.cuda:
        causes = "the driver may be too old for that (see nvidia-smi), the GPUs may not be NVIDIA's"
        return f"{name} is built for CUDA {torch.version.cuda}: {causes}, or {container} (apptainer --nv)"
    if accelerator := torch.accelerator.current_accelerator():
        causes = "the GPUs may be of another type, their driver may not fit"
        return f"{name} is built for {accelerator.type}: {causes}, or {container}"
    return f"{name} is built for the CPU only: install a build for CUDA, ROCm or XPU that fits the GPUs' driver"


def use_device(device: str | torch.device) -> None:
    """Make `device` the current one of this thread, so that nothing is allocated on the host's first device."""
    device = torch.device(device)
    module = torch.get_device_module(device)
    if device.type != "cpu" and hasattr(module, "set_device"):
        module.set_device(device)


def find_current_device(kind: str) -> torch.device:
    """The current device of this thread among those of a type, such as "cuda"."""
    module = torch.get_device_module(kind)
    return torch.device(kind, module.current_device() if hasattr(module, "current_device") else 0)


def device_name(device: str | torch.device) -> str:
    """The model of `device`, or else its type."""
    module = torch.get_device_module(device)
    return str(module.get_device_name(device)) if hasattr(module, "get_device_name") else torch.device(device).type


def _read_properties(device: str | torch.device) -> Any:
    module = torch.get_device_module(device)
    return module.get_device_properties(device) if hasattr(module, "get_device_properties") else None


def device_identity(device: str | torch.device) -> str:
    """What tells `device` from the others of its host, also if each process sees its own under the same number."""
    return str(getattr(_read_properties(device), "uuid", f"{device} of {visibility_mask()}"))


@cache
def has_float64(device: torch.device) -> bool:
    """Whether `device` computes in float64. Apple's GPUs do not, nor Intel's Arc A-series."""
    if device.type in ("cpu", "cuda", "meta"):
        return True
    return device.type != "mps" and bool(getattr(_read_properties(device), "has_fp64", True))


def read_free_memory(device: torch.device) -> int:
    """The free bytes of `device`; 0 if it cannot tell, as many of Intel's GPUs cannot (pytorch#146899)."""
    try:
        return int(torch.get_device_module(device).mem_get_info(device)[0])
    except RuntimeError:
        return 0


def has_streams(device: torch.device) -> bool:
    """Whether `device` has streams as CUDA does. On one without, such as MPS, two threads must not run kernels."""
    module = torch.get_device_module(device)
    return device.type != "cpu" and all(hasattr(module, name) for name in ("Stream", "stream", "current_stream"))


def find_side_stream() -> Any:
    """This thread's current stream, if that is not the default one; else None. This never starts a device."""
    kind = accelerator_type()
    module = torch.get_device_module(kind or "cpu")
    if not (hasattr(module, "default_stream") and module.is_initialized()):
        return None
    stream = module.current_stream()
    return None if stream == module.default_stream() else stream


def use_stream(stream: Any) -> AbstractContextManager[object]:
    """A context in which `stream`, unless it is None, is this thread's current one. Its device stays current."""
    if stream is None:
        return nullcontext()
    use_device(stream.device)  # else the end of the context would return to the first device, and start that
    context: AbstractContextManager[object] = torch.get_device_module(stream.device).stream(stream)
    return context


class RandomGenerator(Protocol):
    """The methods of `torch.Generator` that save, restore and seed it."""

    def get_state(self) -> Tensor: ...

    def set_state(self, state: Tensor, /) -> object: ...

    def manual_seed(self, seed: int, /) -> object: ...


class _ModuleGenerator:
    """The generator of an accelerator whose module offers it by functions only."""

    def __init__(self, module: Any) -> None:
        self.get_state = module.get_rng_state
        self.set_state = module.set_rng_state
        self.manual_seed = module.manual_seed


def global_generators() -> list[RandomGenerator]:
    """torch's global generators: the CPU's, and then those of the devices."""
    return [torch.default_generator, *_device_generators()]


def quiet_generators() -> list[RandomGenerator]:
    """As `global_generators`, but to seed or restore these leaves the dropout of cuDNN's recurrent layers alone.

    cuDNN has a random state of its own, which it builds anew, with a wait for the GPU, whenever the default generator
    has been set. A second generator with the same state in memory does not count as that.
    """
    generators = global_generators()
    return [one.graphsafe_get_state() if _is_of_cuda(one) else one for one in generators]  # type: ignore[attr-defined]


def _is_of_cuda(generator: RandomGenerator) -> bool:
    return isinstance(generator, torch.Generator) and generator.device.type == "cuda"


def device_generator(device: str | torch.device) -> RandomGenerator | None:
    """The generator that dropout draws from on `device`, which is in use; None if that is the CPU's."""
    device = torch.device(device)
    generators = _device_generators() if device.type != "cpu" else ()
    return generators[device.index or 0] if generators else None


def _device_generators() -> Sequence[RandomGenerator]:
    """One for each device; CUDA and XPU have none before the first use of a device."""
    kind = accelerator_type()
    if kind is None:
        return ()
    module = torch.get_device_module(kind)
    if is_lost_by_fork(module):
        return ()
    if hasattr(module, "default_generators"):
        return tuple(module.default_generators)
    return [_ModuleGenerator(module)] if hasattr(module, "get_rng_state") else ()
