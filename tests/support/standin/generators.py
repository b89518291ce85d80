"""The stand-in's random generators: a default one for each device, and those of `torch.Generator(device=...)`.

All are generators of the CPU, since torch lets a back end in Python have none of its own.
"""

import weakref
from contextlib import contextmanager

import torch

from tests.support.standin.devices import DEVICE_COUNT, NAME, index_of

_HostGenerator = torch.Generator
_DEFAULTS = tuple(_HostGenerator() for _ in range(DEVICE_COUNT))
#: The device's generators by their addresses, since a kernel gets another Python object than the caller has given.
_MADE = weakref.WeakValueDictionary()


class _DeviceGenerator(_HostGenerator):
    device = None  # hides the attribute of the base class, which cannot be set


class _AnyGenerator(type):
    def __instancecheck__(cls, instance):
        return isinstance(instance, _HostGenerator)


class Generator(metaclass=_AnyGenerator):
    """Takes the place of `torch.Generator`."""

    def __new__(cls, device="cpu"):
        if torch.device(device).type != NAME:
            return _HostGenerator(device)
        generator = _DeviceGenerator()
        generator.device = torch.device(device)
        _MADE[generator._cdata] = generator
        return generator


def is_on_host(generator):
    return generator._cdata not in _MADE


@contextmanager
def drawing_on(device):
    """The CPU's kernels draw from the default generator of `device`."""
    generator = _DEFAULTS[device.index]
    host_state = torch.get_rng_state()
    torch.set_rng_state(generator.get_state())
    try:
        yield
    finally:
        generator.set_state(torch.get_rng_state())
        torch.set_rng_state(host_state)


def _seed_all(seed):
    for generator in _DEFAULTS:
        generator.manual_seed(seed)


def module_attributes():
    """What the device's module has for random numbers. One device has only functions, as MPS; several are as CUDA."""
    functions = {
        "manual_seed": lambda seed: _DEFAULTS[index_of(None)].manual_seed(seed),
        "manual_seed_all": _seed_all,
        "get_rng_state": lambda device=None: _DEFAULTS[index_of(device)].get_state(),
        "set_rng_state": lambda state, device=None: _DEFAULTS[index_of(device)].set_state(state),
    }
    return functions if DEVICE_COUNT == 1 else {**functions, "default_generators": _DEFAULTS}
