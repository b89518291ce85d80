"""Opens the checkpoint folder, finds and checks the checkpoint to resume from, and runs the model's load hooks.

The roles load a checkpoint into flat vectors, which several ranks may share, and some ranks get their weights only with
their first batch. So before the roles begin, each rank that has the model gives it the checkpoint's weights, runs the
hooks, and refreshes its pruned weights. A model without load hooks or pruned layers skips this step.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import chain
from pathlib import Path
from typing import Any

import torch

from nnlo.checkpoint.fingerprint import FILE_LISTING, OTHER_FILES, check_fingerprint, fingerprint, has_other_validation
from nnlo.checkpoint.rescue import RescueFolder, remove_unfinished_saves
from nnlo.checkpoint.restored import RestoredCheckpoint, catch_malformed_checkpoint
from nnlo.checkpoint.schedule_changes import describe_changes, find_other_settings, refuse_finished
from nnlo.checkpoint.store import CheckpointStore, find_latest_checkpoint, list_checkpoints
from nnlo.comm.agreement import run_on_all, run_on_rank_zero
from nnlo.comm.base import Transport
from nnlo.errors import DataError, OptionsError, TrainingError
from nnlo.logs import LOG
from nnlo.manager.outputs import ResultWriter, prepare_exports
from nnlo.manager.rank_zero import RunState
from nnlo.manager.result import load_result
from nnlo.manager.setup.instances import keep_finished_state
from nnlo.migrations.chosen_steps import upgrade_steps
from nnlo.model.local_state import decode_tensors
from nnlo.reporting.files import OutputFiles
from nnlo.roles.attributes import AttributeWatcher
from nnlo.roles.broadcast import broadcast_state
from nnlo.roles.context import RankContext
from nnlo.roles.coordinator.controller import TrainingController
from nnlo.runtime.status import COMPLETE, read_json, read_status
from nnlo.storage.io.atomic import merge_write_errors
from nnlo.storage.io.files import check_writable
from nnlo.tensors.loading.hooks import ENTRIES_KEY, has_load_hooks
from nnlo.tensors.loading.pruning import list_pruned_layers
from nnlo.tensors.module_state import keep_state, list_tensors, write_tensors
from nnlo.topology.tree import Role
from nnlo.training.best_weights import find_saved_best
from nnlo.training.callbacks import Callback, CallbackList
from nnlo.training.config.checkpoint import CheckpointArguments
from nnlo.training.history import History, is_same_run
from nnlo.training.plan.job_plan import JobPlan
from nnlo.validation.model import write_weights


def is_restart(source: Path | None, files: OutputFiles | None) -> bool:
    """Whether the run resumes from `source`, or starts again because it died before its first checkpoint.

    Such a run may replace its own output files; `load_checkpoint` makes sure that they are its own.
    """
    if source is None:
        return False
    if list_checkpoints(source):
        return True
    return files is not None and read_status(source).get("output") == files.prefix and not _read_finished_run(files)


def _read_finished_run(files: OutputFiles) -> History:
    """The history of the run whose results have the names of `files`; empty if there are no results."""
    history = read_json(files.history, retries=True)
    is_being_extended = history.get("restored") and any(path.exists() for path in files.weights)
    return history if history.get("outcome") in COMPLETE or is_being_extended else {}


def check_output_files(files: OutputFiles, options: CheckpointArguments) -> None:
    """Check on rank 0 that the run may write its files, and tell the user if it leaves an interrupted run behind.

    Raises:
        OptionsError: If the files exist and may not be replaced, or cannot be written.
    """
    remove_unfinished_saves(files)
    if read_json(files.history, retries=True).get("outcome") in COMPLETE:  # which outdates any checkpoint of that name
        files.check()
    elif options.checkpoint and CheckpointStore(options.checkpoint).list_names():
        files.check(f"give --restore auto to go on from the checkpoint in {options.checkpoint}, another --trial-name")
    elif rescue := _find_unused_rescue(files, options.source):
        files.check(f"give {rescue.restore_flag} to go on with the interrupted run, another --trial-name")
        LOG.warning("this job does not continue an interrupted run: to go on with that, give %s", rescue.restore_flag)
    else:
        files.check()


def _find_unused_rescue(files: OutputFiles, source: Path | None) -> RescueFolder | None:
    """The latest folder of an interrupted run with the same name, unless the job resumes from such a folder."""
    folders = RescueFolder.list_interrupted(files)
    if source and any(source.resolve().is_relative_to(folder.path) for folder in folders):
        return None
    return folders[-1] if folders else None


def open_checkpoint_folder(folder: Path, source: Path | None, overwrite: bool) -> None:
    """Create the checkpoint folder.

    Raises:
        OptionsError: If it holds checkpoints that this run does not resume from; `overwrite` deletes those instead.
    """
    store = CheckpointStore(folder)
    store.open()
    if store.list_names() and source not in (folder, *(folder / name for name in store.list_names())):
        if not overwrite:
            raise OptionsError(f"--checkpoint {folder}: there are checkpoints: give --restore auto, or --overwrite")
        store.clear()


def load_checkpoint(
    source: Path,
    job: JobPlan,
    context: RankContext,
    files: OutputFiles | None,
    overwrite: bool,
    state: RunState,
    callbacks: Sequence[Callback],
) -> RestoredCheckpoint | None:
    """Read the checkpoint to resume from, and check that this job may go on from it. Only rank 0 calls this.

    Args:
        source: A checkpoint, or a folder whose last checkpoint is read.
        context: Rank 0's model and data.
        overwrite: Whether the user allows the job to replace the output files of another run.
        state: Gets the saved warnings. With `state.keeps_result`, it also gets the history of a finished training,
            and the model gets the final weights.

    Returns:
        The checkpoint; None if `--restore auto` finds none.

    Raises:
        DataError: If there is no checkpoint that can be read.
        Finished: In `fit`, if there is nothing left to train.
        OptionsError: If the checkpoint is that of another job, of a finished run with other data or settings, or of an
            open epoch with other files; or if the output files are those of another run.
    """
    saved = find_latest_checkpoint(source)
    if saved is None and job.config.checkpoints.is_auto_restore:
        LOG.info("--restore auto: no checkpoint in %s yet, training begins", source)
        return None
    if saved is None:
        raise DataError(f"--restore {source}: no checkpoint there: name another folder, or train without --restore")
    own = fingerprint(job, context.layout, context.train_data, context.provenance, as_earlier=True)
    own["shuffle_buffer"] = job.config.data.shuffle_buffer  # to compare with the settings of the stored order
    with catch_malformed_checkpoint(saved.folder):
        earlier = upgrade_steps(saved.fingerprint, job.counts_updates)
        differences = check_fingerprint(source, earlier, own, job.algorithm)
        restored = RestoredCheckpoint(saved, job.counts_updates or job.counts_batches)
        missing = restored.fit_to_loss(context.module, context.layout)
    state.warnings.prepend(restored.read_warnings())

    if reason := restored.finished_reason(job):
        if not job.config.is_trial:  # a search runs a finished training again
            _check_finished_run(source, differences, restored, job, context, callbacks)
        is_own_folder = job.config.checkpoints.checkpoint == source
        written = _restore_finished_run(restored, job, context, files, overwrite, state, is_own_folder)
        if is_own_folder:
            state.guard.report(state=restored.record.outcome, checkpoint=saved.folder.name, exit_code=0)
        job.kind.end_finished_run(f"{saved.folder}: {reason}{written}")
        return restored

    # Without a listing, the difference may be only that of --cache-data, or of an order that nobody can give again.
    has_listings = FILE_LISTING in saved.fingerprint and FILE_LISTING in own
    if OTHER_FILES in differences and has_listings and restored.has_open_epoch:
        raise OptionsError(
            f"--restore {source}: {OTHER_FILES}, so its open epoch would repeat some samples and miss others: list the "
            "files as in that run, or restore a checkpoint from the end of an epoch"
        )
    if missing:
        differences.append(f"the saved run has not stored the loss's buffer '{missing[0]}', which starts over")
    for difference in differences:
        LOG.warning("--restore %s: %s", source, difference)
    if files and not overwrite:
        _check_own_files(files, restored)
    return restored


def _check_finished_run(
    source: Path,
    differences: Sequence[str],
    restored: RestoredCheckpoint,
    job: JobPlan,
    context: RankContext,
    callbacks: Sequence[Callback],
) -> None:
    """Raise OptionsError if this job's data or settings would have given the finished run another result.

    `differences` are the result of `check_fingerprint`. Also warn if the job asks for best weights that were not kept.
    """
    for difference in chain(differences, _list_other_settings(restored, job, context, callbacks)):
        refuse_finished(f"--restore {source}", difference)
    if job.config.training.restore_best_weights and not find_saved_best(restored.record.callbacks):
        LOG.warning("--restore-best-weights has no effect, since the finished run has not kept its best weights")


def _restore_finished_run(
    restored: RestoredCheckpoint,
    job: JobPlan,
    context: RankContext,
    files: OutputFiles | None,
    overwrite: bool,
    state: RunState,
    is_own_folder: bool,
) -> str:
    """Load the result of a finished run if the job needs it, and write the output files that are missing.

    Args:
        is_own_folder: Whether the job saves its checkpoints to the folder that it resumes from.

    Returns:
        The end of the message on the finished run, which says what was written; empty if nothing was to be written.
    """
    lacks_results = files is not None and is_own_folder and _has_missing_results(restored)
    extras = _list_extra_files(files) if files else []
    if lacks_results or extras or state.keeps_result:
        state.history = load_result(restored, context.module, context.layout)
        keep_finished_state(job, restored)
    _restore_attributes_for_test(restored, job, context, state)
    if files is None:
        return ""

    writes_weights = lacks_results or job.kind.has_shards  # a loop writes a sharded model whenever it ends
    if not overwrite and (writes_weights or (extras and _has_other_results(files, restored))):
        _check_own_files(files, restored)
    if not state.history:
        return ""
    if lacks_results:
        _write_missing_results(state.history, job, context, files)
        return f"; its results, which were missing, are now in {files.folder}"
    if extras:
        may_replace = overwrite or restored.history.get("trial") == files.trial_name
        _write_extra_files(extras, state.history, job, context, files, may_replace)
        return f"; wrote {', '.join(map(str, files.written))}"
    return ""


def _check_own_files(files: OutputFiles, restored: RestoredCheckpoint) -> None:
    """Raise OptionsError if the resumed run would replace files of another run."""
    if restored.history.get("trial") != files.trial_name:
        files.overwrite = False
        files.check()
    elif _has_other_results(files, restored):
        files.overwrite = False
        files.check("the checkpoint is of another run with that name, so give another --trial-name")


def _has_other_results(files: OutputFiles, restored: RestoredCheckpoint) -> bool:
    """Whether another run has finished under the name of `files`, such as one that has replaced the restored run."""
    finished = _read_finished_run(files)
    return bool(finished) and not is_same_run(finished, restored.history)


def _list_other_settings(
    restored: RestoredCheckpoint, job: JobPlan, context: RankContext, callbacks: Sequence[Callback]
) -> Iterator[str]:
    """The differences that a run may go on with silently, but that would have given a finished run another result."""
    if has_other_validation(restored.provenance, context.provenance):
        yield "the saved run had other validation data, or another order of them"
    if job.config.training.restore_best_weights is False and find_saved_best(restored.record.callbacks):
        yield "the saved run has ended with its best weights, and this run asks for the last ones"
    changes = find_other_settings(restored.provenance.get("settings", {}), context.provenance["settings"])
    if not job.kind.is_loop:  # a loop's workers compare its optimizers, in `follow_script`
        controller = TrainingController(job, context.add(restored=restored), CallbackList(callbacks), lambda: 0)
        controller.note_schedule()
        changes += controller.list_changes(restored)
    if changes:
        yield describe_changes(changes)


def _restore_attributes_for_test(
    restored: RestoredCheckpoint, job: JobPlan, context: RankContext, state: RunState
) -> None:
    """For `--test-data`, set the attributes that the callbacks of the finished training have set.

    No hook of a callback runs, so an attribute cannot be set on an object that such a hook creates.
    """
    if not (state.to_test and (changes := restored.master.attributes)):
        return
    watcher = AttributeWatcher(job, context)
    for path, text in changes.items():
        try:
            watcher.restore({path: text})
        except TrainingError:
            LOG.warning("--test-data: cannot restore '%s', which a callback has set: create it before training", path)
    state.to_test.is_set_by_callbacks = True


def _has_missing_results(restored: RestoredCheckpoint) -> bool:
    """Whether the training wrote its last checkpoint, but not its output files."""
    folder = restored.checkpoint.folder
    return read_status(folder.parent).get("results") != folder.name and restored.is_over


def _list_extra_files(files: OutputFiles) -> list[Path]:
    """The files that a job can add to a finished training. An existing export may hold earlier weights."""
    lacks_report = files.selection.report and not files.report.exists()
    return [*files.exports.values(), *([files.report] if lacks_report else [])]


def _write_missing_results(history: History, job: JobPlan, context: RankContext, files: OutputFiles) -> None:
    """Write the output files of the model and the history that were loaded. Raises WriteError if that fails again."""
    writer = ResultWriter(files, job, context, context.module, prepare_exports(files, job, context))
    if error := merge_write_errors([writer.write_weights(), *writer.write_other_files(history, [], failed=False)]):
        raise error


def _write_extra_files(
    extras: list[Path], history: History, job: JobPlan, context: RankContext, files: OutputFiles, may_replace: bool
) -> None:
    """Write the exports and the report in `extras`. Raises OptionsError if one exists, unless the job `may_replace`."""
    if not may_replace:
        check_writable(files.folder, extras, False, f"--output {files.folder}", "give another --trial-name")
    if exports := prepare_exports(files, job, context):
        files.mark_written(*exports.write(context.module))
    if files.report in extras:
        files.write_report(history)


def needs_load_hooks(context: RankContext) -> bool:
    """Whether loading does more to this rank's model than to copy its tensors. Shards are loaded elsewhere."""
    return not context.layout.sharded and (has_load_hooks(context.module) or bool(list_pruned_layers(context.module)))


async def run_hooks_on_all(transport: Transport, job: JobPlan, context: RankContext) -> None:
    """Run the hooks with the weights of the checkpoint that rank 0 has read. Every rank must call this."""

    def read_model() -> dict[str, Any]:
        """Read the first worker's changes to the model, and the weights unless a custom loop loads them itself."""
        restored = context.restored
        assert restored is not None
        with catch_malformed_checkpoint(restored.checkpoint.folder):
            weights = None if job.kind.is_loop else restored.master.weights
            return {"weights": weights, "changes": restored.read_local_state()}

    first = await run_on_rank_zero(transport, read_model)
    saved = await broadcast_state(transport, first, transport.rank == 0)
    is_guest = transport.shares_process and transport.rank > 0  # which has the model of rank 0
    has_model = not is_guest and job.topology.nodes[transport.rank].role is not Role.SERVER
    await run_on_all(transport, lambda: _run_hooks(context, saved) if has_model and saved["weights"] else None)
    context.local_state.note_load_hooks(saved["changes"], saved["changes"].get(ENTRIES_KEY))
    if context.restored:
        context.local_state.write_adopted(context.restored.master.weights["vector"], context.optimized.layout)


def _run_hooks(context: RankContext, saved: dict[str, Any]) -> None:
    module = context.module
    write_weights(module, context.optimized.layout, saved["weights"])
    # The hooks see the first worker's unsent tensors. Each worker loads its own tensors later, if it has saved any.
    changed = decode_tensors(saved["changes"])
    own = list_tensors(module)
    names = [name for name in changed if name in own and own[name].layout is torch.strided]
    with keep_state(module, names):
        write_tensors(module, {name: changed[name] for name in names})
        context.local_state.run_load_hooks(saved["changes"], saved["changes"].get(ENTRIES_KEY))
