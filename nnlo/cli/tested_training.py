"""A training with `--test-data`: one job, which is done only when its history has the test score."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from nnlo.comm import world_comm
from nnlo.comm.agreement import broadcast_result
from nnlo.errors import Finished
from nnlo.manager import MPIManager
from nnlo.reporting.files import OutputFiles
from nnlo.resolve.held_out import HeldOutFiles, run_alone
from nnlo.runtime.status import read_json
from nnlo.training.history import is_same_run


def train_and_test(manager: MPIManager, test_files: HeldOutFiles, print_summary: Callable[[], None]) -> None:
    """Train, unless an earlier job has done so, and add the test score to the history. All ranks call this."""
    comm = world_comm()
    with manager.include_test() as trained:
        try:
            manager.train()
        except Finished as finished:
            if not broadcast_result(partial(_resume_test, manager)):
                finished.args = (f"{finished}; to score --test-data without training, add --evaluate",)
                raise
        try:
            scores = test_files.score_trained(manager, trained, comm)
            run_alone(comm, partial(_record, manager, scores, str(test_files.options["test_data"])))
        finally:  # the weights are written, whatever happens to the test
            print_summary()


def _resume_test(manager: MPIManager) -> bool:
    """Whether the manager's finished training lacks its test score. If so, the manager takes over its files."""
    files = manager.files
    history = manager.history
    checkpoints = manager.job.config.checkpoints
    if files is None or history is None or checkpoints.checkpoint != checkpoints.source:
        return False
    if files.history not in files.written:  # a time stamp in the names is that of the job that has trained
        files = OutputFiles(files.folder, manager.job.builder.name, history["trial"], True, files.selection)
    written = read_json(files.history, retries=True)
    if "test" in written or (written and not is_same_run(written, history)):
        return False
    manager.files = files
    manager.history = written | history
    return True


def _record(manager: MPIManager, scores: dict[str, float] | None, test_data: str) -> None:
    history = manager.history
    assert history is not None
    history["test"] = scores
    history["test_data"] = test_data
    manager.guard.verify()
    if files := manager.files:
        files.write_history(history)
        if files.selection.report:
            files.write_report(history)
