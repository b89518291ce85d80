"""What a run may keep of its trained model: the weights, and the score on the test data."""

from __future__ import annotations

import tempfile
from dataclasses import replace
from pathlib import Path

from torch import nn

from nnlo.errors import DataError, OptionsError, TrainingError
from nnlo.experiments.planner import ExperimentPlanner
from nnlo.experiments.results import WEIGHTS_FILE, RunResult
from nnlo.experiments.runs import RunSpec
from nnlo.manager import MPIManager
from nnlo.reporting.files import OutputFiles


def add_weights_and_test(result: RunResult, planner: ExperimentPlanner, run: RunSpec, trainer: MPIManager) -> RunResult:
    """Add what the run's options `save_model` and `test_data` ask for; the run has failed if that is impossible.

    Only rank 0 calls this, since no other rank is sure to have the final weights.
    """
    try:
        if run.options.get("save_model"):
            assert trainer.model is not None
            result = replace(result, files={**result.files, **_serialize_weights(trainer.model)})
        if result.is_complete and (test := planner.score_test_data(run, trainer)) is not None:
            result = replace(result, scores={**result.scores, "test": test})
    except (OptionsError, DataError, TrainingError) as error:
        return result.as_failed(error)
    return result


def _serialize_weights(model: nn.Module) -> dict[str, bytes]:
    """The files that TrainingDriver writes of a model, as `RunResult.files`: a process of the pool has no folder."""
    with tempfile.TemporaryDirectory(prefix="nnlo-") as scratch:
        files = OutputFiles(Path(scratch))
        files.write_weights(model)
        return {WEIGHTS_FILE + path.suffix: path.read_bytes() for path in files.written}
