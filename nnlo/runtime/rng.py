"""Saves, seeds and restores the global generators, as for user code that must not draw from the stream of training.

The global generators of torch, numpy and Python belong to all threads, and user code may seed them or hold their
methods. So they are swapped as a whole, and code that draws must not run while another thread trains.
"""

from __future__ import annotations

import json
import random
import threading
from array import array
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch

from nnlo.runtime.accelerator import accelerator_type, device_generator, global_generators, quiet_generators
from nnlo.runtime.forks import EndForks, reset_in_children

#: Held while the global generators are swapped. A background thread holds it to draw from the stream of training.
RNG_LOCK = threading.RLock()
reset_in_children(RNG_LOCK._at_fork_reinit)  # type: ignore[attr-defined]
#: Unlikely to be a seed that the probed code sets itself.
_PROBE_SEED = 0x5EED_0F_9A0BE
#: The multiplier of Fibonacci hashing, which spreads consecutive numbers and uses all their 64 bits.
_GOLDEN_RATIO = 0x9E3779B97F4A7C15

#: The seed that nnlo has chosen for NumPy's global generator. Snapshots save and restore it along with that generator.
_own_numpy_seed: int | None = None
#: The seed that nnlo has left for the devices that start later. Snapshots save and restore it too.
_later_seed: int | None = None


class RngState:
    """A snapshot of the global generators of torch, its started devices, NumPy and Python.

    As a context, it restores them at the end. No method starts a device, so all work in forked processes.
    Those that cover torch do ask whether there is a device, which starts CUDA's driver.
    """

    _list_generators = staticmethod(global_generators)

    def __init__(self) -> None:
        self._torch = [(generator, generator.get_state()) for generator in self._list_generators()]
        self._has_devices = len(self._torch) > 1
        self._later_seed = _later_seed
        self._numpy: Any = np.random.get_state(legacy=False)
        self._own_numpy_seed = _own_numpy_seed
        self._python = random.getstate()

    def __enter__(self) -> None:
        pass

    def __exit__(self, *_: object) -> None:
        self.restore()

    def restore(self) -> None:
        global _own_numpy_seed, _later_seed
        for generator, state in self._torch:
            generator.set_state(state)
        if not self._has_devices:  # a device that had not started gets the seed that `torch.manual_seed` has left
            if (_later_seed != self._later_seed or len(global_generators()) > 1) and (kind := accelerator_type()):
                torch.get_device_module(kind).manual_seed_all(torch.initial_seed())
            _later_seed = self._later_seed
        numpy = self._numpy
        if numpy["bit_generator"] == "MT19937":  # NumPy reads the key word by word, which is slow with its own arrays
            key = array("I", numpy["state"]["key"].tobytes())
            numpy = numpy | {"state": numpy["state"] | {"key": key}}
        np.random.set_state(numpy)
        _own_numpy_seed = self._own_numpy_seed
        random.setstate(self._python)

    @classmethod
    def seed(cls, seed: int, *, later_devices: bool = False, as_stored: bool = False) -> None:
        """Seed all generators, each with a stream of its own. torch gets `seed` itself; its CPU uses the low 32 bits.

        Args:
            seed: A number from 0 to 2**64 - 1.
            later_devices: Also seed the devices that start later. This is slow.
            as_stored: Give NumPy `seed` itself, and so torch's stream. Stored runs need this to get the same frozen
                weights, datasets, orders and fingerprints again.
        """
        cls.seed_torch(seed, later_devices=later_devices)
        RngState.seed_numpy_and_python(seed, as_stored=as_stored)

    @staticmethod
    def seed_numpy_and_python(seed: int, *, as_stored: bool = False) -> None:
        """Seed only the generators of NumPy and Python, as `seed` does."""
        global _own_numpy_seed
        numpy_seed = seed % 2**32 if as_stored else derive_numpy_seed(seed)
        np.random.seed(numpy_seed)
        # A search passes the user's seed on unchanged, and a trial may set that same number as the seed of one rank.
        _own_numpy_seed = None if numpy_seed == seed else numpy_seed
        random.seed(seed)

    @classmethod
    def seed_torch(cls, seed: int, *, later_devices: bool = False) -> None:
        """Seed only torch's generators, as `seed` does."""
        global _later_seed
        if later_devices and torch.accelerator.is_available():
            torch.manual_seed(seed)
            _later_seed = seed
        for generator in cls._list_generators():
            generator.manual_seed(seed)

    def state_dict(self, *, with_devices: bool = False) -> dict[str, Any]:
        """These states as plain numbers and tensors. The keys and the lists are part of the checkpoints' format."""
        cpu, *devices = (state for _, state in self._torch)
        version, words, gauss = self._python
        python = [version, torch.tensor(words, dtype=torch.int64, device="cpu"), gauss]
        state = {"torch": cpu, "numpy": _encode_numpy_state(self._numpy), "python": python}
        return state | {"devices": devices} if with_devices else state

    @classmethod
    def from_state_dict(cls, state: Mapping[str, Any], *, is_scripts: bool = False) -> RngState:
        """The snapshot that `state_dict` has stored, without the states from another kind of device.

        Unless `is_scripts`, these are the streams of a training, which nnlo has seeded.
        """
        snapshot = cls()
        devices = zip(snapshot._torch[1:], state.get("devices", ()), strict=False)
        snapshot._torch = [(torch.default_generator, state["torch"])]
        snapshot._torch += [(generator, saved) for (generator, now), saved in devices if saved.shape == now.shape]
        snapshot._numpy = _decode_numpy_state(state["numpy"])
        if not is_scripts:
            snapshot._own_numpy_seed = _find_numpy_seed(snapshot._numpy)
        version, words, gauss = state["python"]
        snapshot._python = (version, tuple(words.tolist()), gauss)
        return snapshot


class DataRngState(RngState):
    """An `RngState` for reading samples. That happens between any two steps, and so must not disturb cuDNN."""

    _list_generators = staticmethod(quiet_generators)


def restart_rnn_dropout(device: torch.device) -> None:
    """Have cuDNN's recurrent layers seed their dropout anew from the device's generator, at their next call.

    Their own random state is in no checkpoint. Only a run that does this before each step resumes to the same bits.
    """
    if generator := device_generator(device):
        generator.set_state(generator.get_state())


def derive_numpy_seed(seed: int) -> int:
    """A seed that gives NumPy a stream of its own: it makes the same state of a number as torch does."""
    return ((seed + 1) * _GOLDEN_RATIO >> 32) % 2**32


def read_numpy_seed() -> int | None:
    """The number that the script has given `np.random.seed`; None without one, or after a draw or a seed of nnlo."""
    seed = _find_numpy_seed(np.random.get_state(legacy=False))
    return None if seed == _own_numpy_seed else seed


def _find_numpy_seed(state: Any) -> int | None:
    """The number from which NumPy has made this state; None without one, or after a draw, which erases it."""
    if state["bit_generator"] != "MT19937":
        return None
    key = state["state"]["key"]
    seeded: Any = np.random.RandomState(key[0]).get_state(legacy=False)
    return int(key[0]) if np.array_equal(key, seeded["state"]["key"]) else None


def _encode_numpy_state(state: dict[str, Any]) -> Any:
    if state["bit_generator"] != "MT19937":  # after `np.random.set_bit_generator`
        return json.dumps(state, default=np.ndarray.tolist)
    key = torch.from_numpy(state["state"]["key"].astype(np.int64))
    return ["MT19937", key, state["state"]["pos"], state["has_gauss"], state["gauss"]]


def _decode_numpy_state(stored: Any) -> Any:
    if isinstance(stored, str):
        return json.loads(stored)
    kind, key, position, has_gauss, gauss = stored
    twister = {"key": key.numpy().astype(np.uint32), "pos": position}
    return {"bit_generator": kind, "state": twister, "has_gauss": has_gauss, "gauss": gauss}


@contextmanager
def isolated_rng(seed: int, *, as_stored: bool = False, for_data: bool = False) -> Iterator[None]:
    """A context in which the global generators start from `seed`; afterwards they go on as if it had not been.

    Code that reads samples during the training passes `for_data`; see `DataRngState`.
    """
    kind = DataRngState if for_data else RngState
    with RNG_LOCK, kind(), EndForks():
        kind.seed(seed, as_stored=as_stored)
        yield


def has_random_draws(work: Callable[[], object]) -> bool:
    """Whether `work` draws from a global generator, or seeds one. It is called once, within `isolated_rng`."""
    with isolated_rng(_PROBE_SEED):
        before = fingerprint_rng()
        work()
        return fingerprint_rng() != before


def fingerprint_rng() -> tuple[object, ...]:
    """A value that differs if the state of a global generator does."""
    numpy_state = np.random.get_state(legacy=False)
    numpy_draw = np.random.bytes(16)
    np.random.set_state(numpy_state)
    return fingerprint_torch_rng(), numpy_draw, random.getstate()


def fingerprint_torch_rng() -> object:
    """A value that differs if the state of one of torch's global generators does, also a device's."""
    return [generator.get_state().tolist() for generator in global_generators()]
