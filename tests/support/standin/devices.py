"""How many devices the stand-in has, and which is the current one. `STANDIN_DEVICES=2` gives it two.

torch lets a back end in Python have only one device. For more, `device_guard.cpp` is compiled, which needs `c++` and
takes some seconds the first time.
"""

import ctypes
import hashlib
import os
import subprocess
import tempfile
from functools import cache
from pathlib import Path

import torch
from filelock import FileLock

from tests.support.standin import first_use

NAME = "standin"
DEVICE_COUNT = int(os.environ.get("STANDIN_DEVICES", "1"))
_SOURCE = Path(__file__).with_name("device_guard.cpp")
_BUILDS = Path(__file__).with_name("__pycache__")


def _compile(library):
    home = Path(torch.__file__).parent
    abi = f"-D_GLIBCXX_USE_CXX11_ABI={int(torch.compiled_with_cxx11_abi())}"
    with tempfile.TemporaryDirectory(dir=_BUILDS) as folder:
        built = Path(folder, library.name)
        command = ["c++", "-std=c++20", "-shared", "-fPIC", abi, f"-I{home / 'include'}", _SOURCE, "-o", built]
        subprocess.run([*command, f"-L{home / 'lib'}", f"-Wl,-rpath,{home / 'lib'}", "-lc10"], check=True)
        built.replace(library)


@cache
def _load_guard():
    key = hashlib.sha256(_SOURCE.read_bytes() + f"{torch.__version__} {torch.__file__}".encode()).hexdigest()
    library = _BUILDS / f"device_guard-{key[:16]}.so"
    _BUILDS.mkdir(exist_ok=True)
    with FileLock(library.with_suffix(".lock")):  # the ranks of a job come here at the same time
        if not library.exists():
            _compile(library)
    return ctypes.PyDLL(str(library))


def register_devices():
    if DEVICE_COUNT > 1:
        _load_guard().register_guard(DEVICE_COUNT)


def current_device():
    return torch.accelerator.current_device_index()


def index_of(device):
    """The index of a device, which may be given as a number or a name. Without an index, it is the current device."""
    index = device if device is None or isinstance(device, int) else torch.device(device).index
    if index is not None and index >= DEVICE_COUNT:
        raise RuntimeError(f"{NAME} error: invalid device ordinal")
    return current_device() if index is None else index


def set_device(device):
    first_use.note_choice()
    torch.accelerator.set_device_index(index_of(device))


def empty_on(storage, dtype):
    """A tensor without elements on the device of `storage`."""
    tensor = torch._C._acc.create_empty_tensor((0,), dtype)
    if storage.device.index:
        _load_guard().set_storage(ctypes.c_void_p(tensor._cdata), ctypes.c_void_p(storage._cdata))
    return tensor
