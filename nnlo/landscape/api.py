"""The functions of `nnlo.landscape`, for a torch module or a Keras model."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from torch import nn

from nnlo.adapter import as_torch_module
from nnlo.comm.agreement import run_everywhere
from nnlo.data import as_data, names_files
from nnlo.errors import OptionsError
from nnlo.landscape.analysis import Analysis, Weights
from nnlo.landscape.options import LandscapeOptions
from nnlo.manager import MPIManager
from nnlo.manager.checks import choose_masterless_world
from nnlo.model import ModelBuilder, user_code
from nnlo.model.weight_files import get_trained_names, set_trained_names
from nnlo.options import build_options
from nnlo.tensors.loading.new_buffers import note_copy
from nnlo.tensors.placement import HOST, copy_to
from nnlo.training.algo import Algo
from nnlo.training.config.core import option_names
from nnlo.training.config.devices import DeviceArguments
from nnlo.training.snapshots import list_snapshots
from nnlo.validation.calls import choose_ranks

#: The snapshots of a run: its folder of --snapshots-per-epoch, or weights in their order.
Run = str | os.PathLike[str] | Sequence[Weights]


class _CopyBuilder(ModelBuilder):
    def __init__(self, model: nn.Module, step: Callable[..., Any] | None) -> None:
        super().__init__()
        self.name = type(model).__name__
        self.training_step = step
        self._model = model

    def build_model(self) -> nn.Module:
        with user_code("the landscape is measured on a copy of the model, and copy.deepcopy(model) fails"):
            module = copy_to(self._model, HOST)
        note_copy(self._model, module)  # snapshots may have other sizes of such buffers
        set_trained_names(module, get_trained_names(self._model))
        module.zero_grad()
        return module


def analyze(
    model: nn.Module,
    loss: Any,
    data: Any,
    val_data: Any = None,
    *,
    others: Sequence[Weights] = (),
    runs: Mapping[str, Run] | None = None,
    step: Callable[..., Any] | None = None,
    batch: int | None = None,
    seed: int = 0,
    verbose: bool = False,
    comm: Any = None,
    **options: Any,
) -> dict[str, Any]:
    """Measure the loss around a model's weights, in this process or, under mpirun, on all ranks; each calls this.

    The model is evaluated in eval mode, and stays as it is. Only its trainable parameters are varied.

    Args:
        model: The model, with the same weights on all ranks.
        loss: As for `nnlo.fit`: a name, or a function of output and labels that returns the mean over a batch. None
            for the model's own loss, or for the loss of `step`.
        data: The training data, in any form that `nnlo.fit` takes.
        val_data: The validation data, for `gap`.
        others: Further minima: models, state_dicts or files of weights. Each is measured, and the path to it.
        runs: Trainings for the plane, by name: a folder of snapshots, or a list of weights in their order.
        step: `step(model, batch)` returns the loss, as for `nnlo.fit`.
        batch: The samples that the model gets at once; by default the batch size of a `DataLoader`, or 100.
        seed: For the random vectors.
        verbose: Shows progress.
        comm: An mpi4py communicator or a `VirtualWorld`; by default all ranks that the launcher has started.
        **options: `device`, `max_gpus`, `deterministic` and the options of `nnlo landscape` under "Landscape", by
            their names: `measure="spectrum,trace"`, `samples=0`.

    Returns:
        What `nnlo landscape` writes to landscape.json, on every rank.

    Raises:
        OptionsError: If the options cannot work, or the model has no second derivative and a measure needs it.
        DataError: If data or weights cannot be read, or the loss is not finite.
    """
    model = as_torch_module(model)
    others = list(map(as_torch_module, others))
    if not isinstance(model, nn.Module):
        raise OptionsError(f"model must be a torch.nn.Module, not {model!r:.60}")
    known = option_names(LandscapeOptions) | (option_names(DeviceArguments) - {"compile"})
    if unknown := sorted(options.keys() - known):
        raise OptionsError(f"nnlo.landscape has no option '{unknown[0]}': it has {', '.join(sorted(known))}")
    if getattr(loss, "reduction", "mean") != "mean":
        raise OptionsError("loss must be the mean over a batch: give it reduction='mean'")
    files = data if names_files(data) else None
    algo = Algo("sgd", mode="allreduce", loss=loss)  # with a mode, the batches are read as they are
    builder = _CopyBuilder(model, step)
    reader = as_data(data, batch)
    manager = MPIManager(None, reader, algo, builder, 1, files, None, val_data=val_data, seed=seed, output=None)
    manager.close()
    names = [str(other) if names_files(other) else f"others[{number}]" for number, other in enumerate(others)]
    analysis = Analysis(
        manager=manager,
        weights=[("model", model), *zip(names, others, strict=True)],
        trajectories={name: _list_run(run) for name, run in (runs or {}).items()},
        options=build_options(LandscapeOptions, options),
        devices=build_options(DeviceArguments, {"device": str(next(model.parameters()).device), **options}),
        verbose=verbose,
    )
    world = choose_masterless_world(choose_ranks("landscape", comm, model, None))
    return run_everywhere(world, analysis.run)


def _list_run(run: Run) -> Sequence[tuple[float, Weights]]:
    return list_snapshots(Path(run)) if isinstance(run, str | os.PathLike) else list(enumerate(run))


def eigenvalues(model: nn.Module, loss: Any, data: Any, count: int = 5, **options: Any) -> list[float]:
    """The `count` largest eigenvalues of the Hessian, in falling order. The other arguments are as for `analyze`."""
    return list(analyze(model, loss, data, measure="spectrum", eigenvalues=count, **options)["eigenvalues"])


def trace(model: nn.Module, loss: Any, data: Any, **options: Any) -> tuple[float, float]:
    """An estimate of the Hessian's trace, and its standard error. The arguments are as for `analyze`."""
    results = analyze(model, loss, data, measure="trace", **options)
    return results["trace"], results["trace_error"]


def sharpness(model: nn.Module, loss: Any, data: Any, **options: Any) -> float:
    """Keskar's sharpness, in per cent. The arguments are as for `analyze`."""
    return float(analyze(model, loss, data, measure="sharpness", **options)["sharpness"])


def scaled_eigenvalue(model: nn.Module, loss: Any, data: Any, **options: Any) -> float:
    """The largest eigenvalue of diag(w) H diag(w). The arguments are as for `analyze`."""
    return float(analyze(model, loss, data, measure="scaled", **options)["scaled_eigenvalue"])


def barrier(model: nn.Module, loss: Any, data: Any, other: Weights, **options: Any) -> float:
    """The barrier of the loss on the line to the weights `other`. The other arguments are as for `analyze`."""
    return float(analyze(model, loss, data, others=[other], measure="path", **options)["barrier"])
