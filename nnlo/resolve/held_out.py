"""The files of `--test-data`: checked before a training or a search, and scored after it.

Both are done by rank 0 in a manager of its own, which shares no state with the training, and needs no other rank to
have survived.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from torch import nn

from nnlo.comm.base import Transport
from nnlo.data.lists import resolve_files
from nnlo.errors import DataError, NnloError
from nnlo.logs import LOG
from nnlo.manager import MPIManager
from nnlo.manager.data_setup import plan_validation_data
from nnlo.manager.setup.held_generators import HeldStates, find_generators
from nnlo.resolve.option_set import OptionSet, Values
from nnlo.resolve.readers import name_files
from nnlo.resolve.training import ResolvedConfig, build_manager
from nnlo.runtime.rng import RngState
from nnlo.training.config.core import DataArguments, ModelArguments, option_names
from nnlo.training.config.reading import DataLoadingArguments

FLAG = "--test-data"
#: The options of a training that also say how to evaluate.
_EVALUATION_OPTIONS = {
    *(name for section in (ModelArguments, DataArguments, DataLoadingArguments) for name in option_names(section)),
    *(
        "seed",
        "micro_batch",
        "device",
        "deterministic",
        "evaluate",
        "weights",
        "restore",
        "checkpoint",
        "share_validation",
    ),
} - {"train_split", "data_split", "shuffle", "shuffle_buffer"}


@contextmanager
def _name_test_data() -> Iterator[None]:
    try:
        yield
    except NnloError as error:
        message = str(error).replace("--val-data", FLAG).replace("val_data", FLAG)
        error.args = (message if FLAG in message else f"{FLAG}: {message}",)
        raise


@dataclass(frozen=True)
class HeldOutFiles:
    """The test data of a command.

    Attributes:
        option_set: Declares the options.
        options: The options of the training, with `test_data`.
        resolved: Its model and data.
    """

    option_set: OptionSet
    options: Values
    resolved: ResolvedConfig

    def _build_manager(self, comm: Any, **further: Any) -> MPIManager:
        """A manager whose validation data are the test files."""
        resolved = self.resolved
        options = {name: value for name, value in self.options.items() if name in _EVALUATION_OPTIONS} | further
        val_reader = None if resolved.val_list is None else resolved.val_set
        reader = resolved.train_set if val_reader is None and resolved.has_training_files else val_reader
        files = self.options["test_data"] if reader is None else name_files(reader, self.options["test_data"])
        resolved = replace(resolved.with_options(self.option_set, options), val_list=files, val_set=val_reader)
        return build_manager(self.option_set, options, comm, resolved, verbose=False)

    def check(self) -> None:
        """Inspect all files, and compare them with the first that the training reads alike. Raises NnloError."""
        with _name_test_data(), RngState():
            manager = self._build_manager(None)
            manager.close()
            job = replace(manager.job, val_files=resolve_files(manager.val_list, FLAG))
            known: list[str] = []
            with suppress(DataError):  # which the training reports
                known += resolve_files(self.resolved.val_list, "--val-data")
                known += resolve_files(self.resolved.train_list, "--train-data")

            async def inspect(transport: Transport) -> None:
                reference = None
                with suppress(NnloError):  # likewise
                    reference = await plan_validation_data(transport, replace(job, val_files=known[:1]), None)
                sample = reference.sample if reference else None
                await plan_validation_data(transport, replace(job, data=job.val_data), None, sample)

            with job.release_on_exit(), HeldStates(find_generators({"data": job.val_data}).values()):
                manager.world.run(inspect)
        if common := set(map(os.path.realpath, known)).intersection(map(os.path.realpath, job.val_files)):
            LOG.warning("%s: %s is also among the training or validation files: name unseen data", FLAG, min(common))

    def score(self, weights: nn.Module | Path | None, comm: Any = None) -> dict[str, float] | None:
        """Score a trained model, a file of weights, or else those of --evaluate; all ranks of `comm` call this.

        Returns:
            {"loss": ..., "acc": ...} on rank 0; None elsewhere.
        """
        further = {"evaluate": weights} if isinstance(weights, Path) else {}
        with _name_test_data():
            manager = self._build_manager(comm, **further)
            if isinstance(weights, nn.Module):
                manager.model = weights
            means = manager.evaluate_and_export()  # whose options name no export
        return None if means is None else {name.removeprefix("val_"): value for name, value in means.items()}
