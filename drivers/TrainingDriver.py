"""TrainingDriver: train a model on the ranks started by mpirun, srun or jsrun, or in a single process."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, NoReturn

import nnlo.runtime.fast_import  # noqa: F401  (before anything imports torch)
from nnlo.adapter import keep_backend
from nnlo.checkpoint.take_over import earlier_fingerprint
from nnlo.cli.command import Command, run
from nnlo.cli.evaluate import complete_options, evaluate, format_metrics
from nnlo.cli.predict import write_predictions
from nnlo.cli.training import PROG, command
from nnlo.comm import world_comm
from nnlo.comm.agreement import all_gather_sync, broadcast_result, run_on_all_sync
from nnlo.errors import Finished, OptionsError
from nnlo.logs import RunWarnings, configure_logging
from nnlo.manager import MPIManager
from nnlo.manager.guard import watch_for_hangs
from nnlo.optim.spec import MODEL_OPTIMIZER
from nnlo.options import build_options, flag_of
from nnlo.reporting.files import OutputFiles
from nnlo.reporting.loggers.run_log import log_command
from nnlo.resolve.data_lists import with_test_files
from nnlo.resolve.early_device import take_device_early
from nnlo.resolve.held_out import HeldOutFiles, run_alone
from nnlo.resolve.option_set import Values
from nnlo.resolve.overrides import log_overrides
from nnlo.resolve.training import ResolvedConfig, build_manager, load_config, may_compile_optimizer
from nnlo.runtime.accelerator import count_devices
from nnlo.runtime.held_signal import hold_sigusr1
from nnlo.runtime.launcher import launched_rank
from nnlo.runtime.status import read_json
from nnlo.runtime.watchdog import SET_UP, watched
from nnlo.text.formatting import pluralize
from nnlo.training.config.checkpoint import CheckpointArguments
from nnlo.training.config.core import OutputArguments
from nnlo.training.config.devices import CPU
from nnlo.training.config.faults import FaultToleranceArguments
from nnlo.training.history import is_same_run
from nnlo.training.recorder import RESTORED_EPOCH
from nnlo.training.replay import ReplayArguments

#: Why samples were not trained on, by the names of their counts in the history, and what is counted.
_UNTRAINED = {
    "refused": ("refused as inf or nan, which --check-data looks for", "update"),
    "late": ("too late to be applied", "update"),
    "skipped": ("skipped as unreadable", "batch"),
}


def start_log(user_options: Values) -> None:
    """Set up logging, and log the command line."""
    output = build_options(OutputArguments, user_options)
    configure_logging(output.level, output.log_file, launched_rank())
    log_command()


def may_select_compiled(user_options: Values) -> bool:
    """Whether the command trains, and does not continue a run that had another optimizer than the model's own.

    All ranks call this. Up to version 0.4.0, a Keras model trained with Adam unless an optimizer was named.
    """
    if user_options.get("check_data") or user_options.get("evaluate") is not None:
        return False
    if not user_options.keys() & {"restore", "replay"}:
        return True

    def read_earlier() -> dict[str, Any] | None:
        source = build_options(CheckpointArguments, user_options).source
        return earlier_fingerprint(source, build_options(ReplayArguments, user_options).replay)

    earlier = broadcast_result(read_earlier)
    return earlier is None or MODEL_OPTIMIZER in (earlier.get("optimizer"), earlier.get("worker_optimizer"))


@hold_sigusr1()
def make_manager(
    command_line: Command, user_options: Values, selects_compiled: bool = False
) -> tuple[MPIManager, HeldOutFiles | None]:
    """Set up logging, build the manager of a training, and check its test data, if any.

    All ranks call this, and all raise the same error.
    With `selects_compiled`, options that name no optimizer get that of a Keras model's `compile()`.
    """
    comm = world_comm()

    def load() -> ResolvedConfig:
        start_log(user_options)
        with _watch_set_up(user_options):  # runs the model file, and its get_datasets
            resolved = load_config(command_line, user_options, comm)
        log_overrides(command_line, resolved)
        return resolved

    with RunWarnings() as warnings:
        resolved = run_on_all_sync(load)
        test_files = None
        if user_options.get("test_data") is not None:
            test_files = HeldOutFiles(command_line, user_options, resolved)
            broadcast_result(test_files.check)
    builds_ahead = selects_compiled and may_compile_optimizer(command_line, user_options, resolved.source)
    device = CPU
    if any(all_gather_sync(builds_ahead and count_devices() > 0)):
        device = take_device_early(comm, resolved.layers)

    def build() -> MPIManager:
        with _watch_set_up(user_options):
            build_ahead_on = device if builds_ahead else None
            return build_manager(command_line, user_options, comm, resolved, build_ahead_on=build_ahead_on)

    manager = run_on_all_sync(build, undo=MPIManager.close)
    manager.build_warnings.prepend(warnings.texts)
    return manager, test_files


@contextmanager
def _watch_set_up(user_options: Values) -> Iterator[None]:
    """A context that ends the job if the user's code hangs for longer than --stall-timeout."""
    with watch_for_hangs(build_options(FaultToleranceArguments, user_options).stall_timeout), watched(SET_UP):
        yield


def format_summary(manager: MPIManager) -> str:
    """The text to print at the end: the results, any lost samples, and the files written."""
    history = manager.history or {}
    last = history["epochs"][-1] if history["epochs"] else {}
    result = _format_validation(last) or "not validated (no --val-data)"
    epochs = pluralize(len(history["epochs"]), "epoch")
    lines = [f"{history['model']}: {epochs} in {history['seconds']:.1f} s, {result}"]
    lines += [f"stopped: {history['stop_reason']}"] if history["stop_reason"] else []
    if restored := _describe_restored_weights(history.get("best_weights"), history["epochs"]):
        lines.append(restored)
    if "test" in history:
        lines.append(format_metrics(history["test"], "test_"))
    for name, (reason, unit) in _UNTRAINED.items():
        if count := sum(entry[name] for entry in history["epochs"]):
            samples = sum(entry[f"{name}_samples"] for entry in history["epochs"])
            lines.append(f"{reason}: {pluralize(count, unit)} with {pluralize(samples, 'sample')}")
    paths = manager.files.existing_paths if manager.files else []
    return "\n".join([*lines, *(f"  {path}" for path in paths)])


def _format_validation(entry: dict[str, Any]) -> str:
    """The validation metrics in an epoch's entry of the history; empty if it has none."""
    return format_metrics({name: entry[name] for name in entry if name.startswith("val_")})


def _describe_restored_weights(best: dict[str, Any] | None, epochs: Sequence[dict[str, Any]]) -> str:
    """Which epoch's weights the training has ended with; empty if nothing has replaced the last ones.

    `best` is what --restore-best-weights has chosen. Keras' EarlyStopping restores after that, so its choice counts.
    """
    by_keras = epochs[-1].get(RESTORED_EPOCH) if epochs else None
    if best and by_keras in (None, best["epoch"]):
        value = format_metrics({best["metric"]: best["value"]})
        return f"the weights are those of epoch {best['epoch']:.6g}, with the best {value}"
    if by_keras is None or (by_keras == epochs[-1]["epoch"] and not best):
        return ""
    text = f"the weights are those of epoch {by_keras}, which Keras' EarlyStopping has restored"
    scores = next((_format_validation(entry) for entry in epochs if entry["epoch"] == by_keras), "")
    return f"{text}: {scores}" if scores else text


def print_summary(manager: MPIManager) -> None:
    """Print the summary on the rank that has the history."""
    if manager.history is not None:
        print(format_summary(manager), flush=True)


def predict(command_line: Command, user_options: Values) -> None:
    """Write the predictions for the files of --predict, and print where."""
    for name in ("check_data", "dry_run", "test_data"):
        if user_options.get(name):
            raise OptionsError(f"{flag_of(name)} is for a training: drop it or --predict")
    run_on_all_sync(lambda: start_log(user_options))
    if paths := write_predictions(command_line, user_options, world_comm()):
        print(f"predictions for {pluralize(len(paths), 'file')}:", *paths, sep="\n  ", flush=True)


def train(argv: Sequence[str] | None = None, command_line: Command | None = None, **fixed: str) -> None:
    """Do what the command line asks for: train, or else check the data, make a dry run, evaluate or predict.

    `fixed` are options that replace those of the user.
    """
    command_line = command_line or command()
    with RunWarnings() as warnings:
        user_options = run_on_all_sync(lambda: with_test_files(command_line.parse(argv))) | fixed
    if user_options.get("predict") is not None:
        predict(command_line, user_options)
        return
    options = user_options if user_options.get("evaluate") is None else complete_options(user_options)
    manager, test_files = make_manager(command_line, options, may_select_compiled(user_options))
    manager.build_warnings.prepend(warnings.texts)
    if user_options.get("check_data"):
        manager.check_data()
        if test_files:
            test_files.check_data(world_comm())
    elif user_options.get("dry_run"):
        if (report := manager.rehearse()) is not None:
            print(report, flush=True)
    elif user_options.get("evaluate") is not None:
        evaluate(manager, user_options, test_files)
    elif test_files:
        train_and_test(manager, test_files)
    else:
        manager.train()
        print_summary(manager)


def train_and_test(manager: MPIManager, test_files: HeldOutFiles) -> None:
    """Train, unless an earlier job has done so, and add the test score to the history. All ranks call this.

    Both are one job, which is done only when the history has that score.
    """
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
            run_alone(comm, partial(_record_test, manager, scores, str(test_files.options["test_data"])))
        finally:  # the weights are written, whatever happens to the test
            print_summary(manager)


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


def _record_test(manager: MPIManager, scores: dict[str, float] | None, test_data: str) -> None:
    history = manager.history
    assert history is not None
    history["test"] = scores
    history["test_data"] = test_data
    manager.guard.verify()
    if files := manager.files:
        files.write_history(history)
        if files.selection.report:
            files.write_report(history)


@keep_backend()
def main(argv: Sequence[str] | None = None) -> NoReturn:
    run(PROG, lambda: train(argv))


if __name__ == "__main__":
    main()
