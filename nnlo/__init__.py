"""Distributed training of torch and Keras models over MPI."""

from __future__ import annotations

import os
from importlib import import_module
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

from nnlo.comm import excepthook
from nnlo.comm.shutdown import record_exit_codes
from nnlo.comm.torch_address import offer_torch_address
from nnlo.runtime.launcher import is_launched
from nnlo.runtime.status import report_start, supervised_status
from nnlo.version import __version__

if TYPE_CHECKING:
    from nnlo.api import evaluate as evaluate
    from nnlo.api import fit, predict, search
    from nnlo.comm import rank as rank
    from nnlo.comm import size as size
    from nnlo.data import Data, H5Data
    from nnlo.errors import TrialPruned
    from nnlo.loop.run import Run, init
    from nnlo.manager import MPIManager
    from nnlo.model import ModelBuilder, ModelFromJson, ModelPytorch
    from nnlo.model.global_batch.same_random import same_random
    from nnlo.model.global_batch.step_group import gather
    from nnlo.model.manual.averaging import average_gradients
    from nnlo.optimize.function.trial import Trial
    from nnlo.runtime.worker_info import get_worker_info
    from nnlo.tensors.gather.parts import PerSample
    from nnlo.training.algo import Algo
    from nnlo.training.callbacks import Callback

# `evaluate`, `rank` and `size` are public too. Scripts have their own, which `from nnlo import *` must not replace.
__all__ = [
    "Algo",
    "Callback",
    "Data",
    "H5Data",
    "MPIManager",
    "ModelBuilder",
    "ModelFromJson",
    "ModelPytorch",
    "PerSample",
    "Run",
    "Trial",
    "TrialPruned",
    "__version__",
    "average_gradients",
    "fit",
    "gather",
    "get_worker_info",
    "init",
    "predict",
    "same_random",
    "search",
]

#: The module of each public class and function, which is imported on first use.
_MODULES = {
    "Algo": "nnlo.training.algo",
    "Callback": "nnlo.training.callbacks",
    "Data": "nnlo.data",
    "H5Data": "nnlo.data",
    "MPIManager": "nnlo.manager",
    "ModelBuilder": "nnlo.model",
    "ModelFromJson": "nnlo.model",
    "ModelPytorch": "nnlo.model",
    "PerSample": "nnlo.tensors.gather.parts",
    "Run": "nnlo.loop.run",
    "Trial": "nnlo.optimize.function.trial",
    "TrialPruned": "nnlo.errors",
    "average_gradients": "nnlo.model.manual.averaging",
    "evaluate": "nnlo.api",
    "fit": "nnlo.api",
    "gather": "nnlo.model.global_batch.step_group",
    "init": "nnlo.loop.run",
    "get_worker_info": "nnlo.runtime.worker_info",
    "predict": "nnlo.api",
    "rank": "nnlo.comm",
    "same_random": "nnlo.model.global_batch.same_random",
    "search": "nnlo.api",
    "size": "nnlo.comm",
}

os.environ.setdefault("KERAS_BACKEND", "torch")  # for a script that imports keras next
offer_torch_address()
if is_launched() or supervised_status() is not None:
    excepthook.install()
report_start()
record_exit_codes()


def __getattr__(name: str) -> Any:
    if name in _MODULES:
        return getattr(import_module(_MODULES[name]), name)
    if name.isidentifier() and not name.startswith("_") and find_spec(f"nnlo.{name}"):
        return import_module(f"nnlo.{name}")
    raise AttributeError(f"module 'nnlo' has no attribute {name!r}")
