"""The progress of a custom loop: its start, its micro-steps, the ends of its passes and epochs, and its end."""

from __future__ import annotations

import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection
from contextlib import ExitStack, nullcontext
from functools import partial

from nnlo.checkpoint.script_exits import ExitPlace, PassEnd, StepWatch
from nnlo.errors import Preempted
from nnlo.loop.calls.scores import Place
from nnlo.loop.data.iterators import IteratorState, LoaderIterator
from nnlo.loop.data.shards import RoundRobinShard
from nnlo.loop.diagnostics.comparison import Comparison
from nnlo.loop.handover import CheckpointStatus, MicroStep, Report, Stage
from nnlo.loop.logs import Means
from nnlo.loop.rendezvous import END_EPOCH, END_PASS, END_PHASE, FINISH, PAUSE, START, TRAIN, Rendezvous
from nnlo.loop.roles.setup import Length
from nnlo.loop.seeding import Seeding
from nnlo.runtime.forks import forget_exit
from nnlo.runtime.rng import RngState
from nnlo.storage.serialize import Tree
from nnlo.torch_compat import is_in_backward_pass
from nnlo.training.best_weights import copy_weights

#: A checkpoint waits for the optimizer step that ends a gradient accumulation, but at most this many batches.
_MOST_DEFERRED_BATCHES = 256


class EpochPolicy(ABC):
    """Decides what ends an epoch and where the script can resume; `nnlo.loop.epochs` has a subclass per loop kind."""

    counts_steps = False  # True for `Run.steps`, in which the end of a loader does not end an epoch
    is_open = False  # whether the loop is `Run.epochs` or `Run.steps`, and has not run to its end

    def __init__(self, progress: Progress) -> None:
        self._progress = progress
        self._state = progress.state
        self._handover = progress.driver.handover

    def release(self) -> None:
        """Stop keeping the `Progress` alive, which refers to this policy in turn."""
        if not isinstance(self._progress, weakref.ProxyType):
            self._progress = weakref.proxy(self._progress)

    @property
    @abstractmethod
    def moment(self) -> str:
        """The script's position, such as "epoch 3". Checkpoints use it as the key of the objects prepared there."""

    @property
    def epoch(self) -> int | None:
        """The epoch to pass to `set_epoch` of samplers and datasets; None if each pass over a loader counts as one."""
        return None

    def begin_pass(self) -> None:  # noqa: B027
        """React to the start of a pass over a loader, before its first batch is fetched. By default, do nothing."""

    def begin_micro_step(self, iterator: LoaderIterator | None) -> None:
        """Bring the worker back into training before the first backward pass on a batch from `iterator`."""
        if self._handover.stage is Stage.SYNC_POINT and not self._handover.is_over:
            self._progress.keep_buffers(partial(self._progress.rendezvous.meet, TRAIN, iterator=iterator))

    def end_step(self) -> None:  # noqa: B027
        """React to an optimizer step that has completed the work on a batch from no prepared loader."""

    def end_pass(self, lead: LoaderIterator) -> bool:
        """End the pass over the main training loader. Return True if it continues with lost workers' batches."""
        return self._progress.await_end_of_pass(lead)

    @property
    def can_resume(self) -> bool:
        """Whether the script could resume between the batches of its current pass."""
        return True

    @property
    def is_interrupted(self) -> bool:
        """Whether an exiting script has left training undone, so that the other workers may not be exiting."""
        progress = self._progress
        state = self._state
        lead = state.iterators.lead
        if progress.ended_passes and lead is None:  # all workers have ended the latest pass
            return False
        latest = state.iterators.latest
        if latest and latest.queue.waiting and not (latest.is_trained or latest.evaluates or latest.spans_epochs):
            return True  # the script holds the first batch of a further pass, and has not trained on it
        if not (progress.micro_steps or state.passes.current):  # the script has left its loop between two epochs
            return False
        # A script that leaves after the last step has not ended the pass. Without a loader, any step may be the last.
        is_within_pass = lead is not None and (state.passes.is_unfinished or not lead.has_steps_left)
        return is_within_pass or (state.has_pending_gradients and not progress.ended_passes)

    @property
    def is_complete(self) -> bool | None:
        """Whether the loop has run to its end; None if it has not said where that is."""
        return not self.is_open

    def find_exit_place(self) -> ExitPlace:
        """Return where the next job can go on, if the script exits now."""
        progress = self._progress
        watch = progress.watch
        passes = self._state.passes
        if not self._state.is_within_epoch:
            return ExitPlace.NEXT_STEP if watch.is_untouched else ExitPlace.EARLIER_CHECKPOINT
        if not progress.micro_steps:
            # A script that trains one epoch per job has come to its exit again, and would never get past it.
            is_repeated = progress.ended_passes and progress.rendezvous.exit_code in (0, Preempted.exit_code)
            is_done = is_repeated and watch.have_all_schedulers_stepped
            return ExitPlace.NEXT_EPOCH if is_done else ExitPlace.EARLIER_CHECKPOINT
        if progress.pass_end is None and self._state.iterators.lead is not None:
            if not watch.has_loss:
                is_whole = watch.is_untouched and all(iterator.queue.waiting for iterator in passes.current)
            else:  # if the script ends its epochs by a count, this step may have been the last
                is_whole = watch.is_whole() and passes.is_unfinished
            if is_whole:
                return ExitPlace.NEXT_STEP
            if watch.is_whole() and not all(iterator.has_steps_left for iterator in passes.current):
                progress.note_end_of_pass()
        if progress.pass_end and progress.pass_end.has_weights_of(self._state):
            return ExitPlace.END_OF_PASS
        return ExitPlace.EARLIER_CHECKPOINT


class Progress:
    """Tracks the script's position in the training, and advances the worker's coroutine to match it.

    `make_policy` builds the policy for training outside `Run.epochs` and `Run.steps`.

    Attributes:
        policy: The policy of the loop that the script is in.
        phase_policy: The policy of the latest phase: a `Run.epochs` or `Run.steps` loop, or training outside them.
        watch: Follows the script's steps, if the run has checkpoints.
        pass_end: The state at the end of the last pass, until the script trains again or ends its epoch.
        is_exiting: Whether an exit has interrupted the loop.
        unseen_outcome: See `Report`.
        phases: The number of phases that the script has left.
        awaits_first_loss: Tells whether lazy layers need a forward pass before the training is set up.
        before_start: Called before the training is set up.
        on_start: Called once the training is set up, with its length.
        at_finish: Clean-ups that run when the script or an error ends the training.
        micro_steps: The number of batches that the script has trained on in this epoch.
        centred_at: The `place` of this epoch's latest `Run.centre`, if that gives the model other weights.
        ended_passes: The number of passes over the main training loader that have ended in this epoch.
        restoring: After a resume, closing this stack loads the checkpoint again; see `reload`.
        trained_sums: A checksum of the weights when the script left its loop; None while it trains.
        final_buffers: Restores the final buffers, if the script runs further batches after the training has ended.
        is_finished: Whether the script has ended the training.
        is_in_loop_body: Whether the script is in the body of `Run.epochs` or `Run.steps`, or has left it by an exit.
    """

    awaits_first_loss: Callable[[], bool]

    def __init__(
        self, rendezvous: Rendezvous, seeding: Seeding, make_policy: Callable[[Progress], EpochPolicy]
    ) -> None:
        self.rendezvous = rendezvous
        self.driver = rendezvous.driver
        self.state = rendezvous.state
        self.warnings = rendezvous.warnings
        self.seeding = seeding
        self.comparison = Comparison(self.state.objects, self.warnings)
        self._handover = self.driver.handover
        self._deferred_batches = 0
        self._load_positions: Callable[[], None] = lambda: None
        self.policy = make_policy(self)
        self.phase_policy: EpochPolicy | None = None
        self.watch = StepWatch(self.state)
        self.pass_end: PassEnd | None = None
        self.is_exiting = False
        self.unseen_outcome = ""
        self._exit_place = ExitPlace.EARLIER_CHECKPOINT
        self.phases = 0
        self.before_start: list[Callable[[], None]] = []
        self.on_start: list[Callable[[Length], None]] = []
        self.driver.at_close.callback(self._break_cycles, self.policy)
        self.at_finish = self.driver.at_close.enter_context(ExitStack())
        self.micro_steps = 0
        self.centred_at: Place | None = None
        self.ended_passes = 0
        self.restoring: ExitStack | None = None
        self.trained_sums: list[list[float]] | None = None
        self.final_buffers: Callable[[], None] | None = None
        self.has_prepared = False
        self.is_finished = False
        self.is_in_loop_body = False

    @property
    def is_halted(self) -> bool:
        """Whether batches are ignored: training is over, a worker has left its loop, or a resume skips their pass."""
        worker = self.driver.allreduce
        is_cut_short = worker is not None and worker.rendezvous.is_cut_short
        is_over = self._handover.stage is Stage.DONE or self._handover.is_over
        return is_over or is_cut_short or self.state.passes.to_skip > 0

    @property
    def is_within_loop(self) -> bool:
        """Whether the script has training ahead. After its loop, other workers may rightly have long work to do."""
        if self._handover.stage is Stage.DONE:
            return False
        return self._handover.stage is Stage.SETUP or self.is_in_loop_body or self._latest_policy.is_interrupted

    @property
    def _latest_policy(self) -> EpochPolicy:
        return self.phase_policy or self.policy

    @property
    def place(self) -> Place:
        """The script's place within its epoch. No step has changed the weights while it stays the same."""
        return self.micro_steps, self.state.has_pending_gradients

    def start(self, length: Length | None, iterator: LoaderIterator | None = None) -> None:
        """Set up the training on all ranks, and load any checkpoint. If `length` is None, end without training."""
        driver = self.driver
        if driver.group is None:
            driver.ask(partial(driver.servers.foresee, START))
            driver.serve()
        driver.ask(partial(driver.servers.tell, START))
        driver.servers.close()
        answers = self.rendezvous.meet(START, self._offer_draws(), iterator=iterator)
        self.state.iterators.follow_draws(answers[0].value)
        driver.at_end.callback(self.seeding.end_stream)
        if length is None:
            driver.resume()
            return
        with self.state.generators.use_workers():
            self._set_up(length)

    def _set_up(self, length: Length) -> None:
        driver = self.driver
        objects = self.state.objects
        objects.distributed.reshard()
        for before_start in self.before_start:
            before_start()
        self.seeding.begin_stream()
        driver.start(length, self.seeding.seeds)
        self.at_finish.callback(delattr, driver.roles, "optimizers")
        self.seeding.fix(driver.roles.seeds)
        self.watch.begin_epoch()
        for on_start in self.on_start:
            on_start(length)
        saved = driver.roles.restored
        driver.roles.restored = None
        if self._handover.stage is Stage.DONE:
            self.state.logs.clear()
        elif saved is not None:
            positions = (saved.position, saved.all_passes, saved.has_same_workers)
            self._load_positions = partial(self.state.iterators.load_state_dict, *positions)
            self.state.passes.to_skip = saved.skipped_passes
            self.restoring = ExitStack()
            self.restoring.enter_context(RngState())
            self.restoring.callback(objects.load_late_objects)
            self.restoring.callback(objects.load_trainable, saved.objects)
            self.restoring.callback(self.state.load_state_dict, saved.loop)
            self.restoring.callback(objects.save_tensors(with_parameters=True))
            self.restoring.callback(objects.distributed.reshard)
        else:
            for name in list(self.state.scores.latest):  # only the set-up has told which of them are followed
                self.note_score(name)

    def _offer_draws(self) -> Tree:
        """Return the loaders' shuffle states on the first worker; `{}` elsewhere, or if workers' passes may differ."""
        is_in_pass = self.policy.counts_steps or any(iterator.is_active for iterator in self.state.iterators.trained)
        may_drift = self._handover.is_training and is_in_pass and not self.rendezvous.is_lockstep
        return {} if self.driver.worker.rank or may_drift else self.state.iterators.save_draws()

    def reload(self) -> None:
        """Load the checkpoint again once a resumed script is back at the saved position, undoing its repeated code."""
        if self.restoring is not None:
            with self.state.generators.use_workers():
                self.restoring.close()
            self.restoring = None

    def count_skipped_pass(self) -> None:
        """Count a finished pass once a resumed script has left it. After the last, load the saved positions again."""
        passes = self.state.passes
        if not passes.to_skip or all(iterator.is_active for iterator in passes.current):
            return
        passes.current = []
        passes.to_skip -= 1
        if not passes.to_skip:
            iterators = self.state.iterators
            for iterator in iterators.open:
                if iterator.source.trains:
                    iterator.state = IteratorState.CLOSED
            iterators.lead = None
            self._load_positions()

    def note_end_of_pass(self) -> None:
        """Keep the state after the last step of a pass for an exit, or go back to that state in a resumed script."""
        state = self.state
        passes = state.passes
        if not (self.state.has_checkpoints and self._handover.is_training) or self.policy.counts_steps:
            return
        self.watch.begin_step()
        if passes.resumes_after_pass and passes.to_skip:
            self.count_skipped_pass()
            if not passes.to_skip:
                self.reload()
                self.watch.begin_epoch()
                self.driver.roles.optimizers.note_step(self.driver.roles.optimizers.first)  # for the epoch's rate
                self.rendezvous.meet(END_PASS, False)  # so that the model has the weights to validate
                self.ended_passes += 1
            return
        is_cycling = any(iterator.source.spans_epochs for iterator in state.iterators.trained)
        if passes.can_skip_current and not (is_cycling or state.has_pending_gradients or self.is_halted):
            self.pass_end = PassEnd.of(state)

    def note_score(self, name: str) -> None:
        """Record that the script has validated the present weights, and has logged the result as `name`."""
        self.state.scores.note(name, self.place, self._copy_weights if self.driver.worker.rank == 0 else None)

    def _copy_weights(self) -> Tree:
        objects = self.state.objects
        # A script may log its score only after it has left the context of `Run.centre`.
        follower = self.driver.roles.follower if self.centred_at == self.place else None
        with follower.use_centre() if follower else nullcontext(), objects.internal_call():
            return copy_weights(objects.module, objects.kept_with_best)

    # Micro-steps.

    def begin_micro_step(self, samples: int, iterator: LoaderIterator | None) -> MicroStep | None:
        """Start and return the record of the work on a new batch from `iterator`; None if training is halted."""
        state = self.state
        if self._handover.micro_step is not None:  # a worker that was lost in this batch's forward pass aborts its step
            self.rendezvous.end_micro_step()
        self.end_pass_if_over()
        if iterator is not None:
            state.count_step()
        self.policy.begin_micro_step(iterator)
        self.watch.has_loss = True
        self.pass_end = None
        if self.is_halted:
            return None
        if not self.micro_steps:
            self.restoring = None
            for warning in state.objects.end_restoring():
                self.warnings.warn(f"restore: {warning}")
        self.micro_steps += 1
        forget_exit()  # the loop goes on, so the script has caught any earlier exit
        self.trained_sums = None
        state.is_within_epoch = True
        self._handover.micro_step = MicroStep(samples)
        self.driver.engine.begin_micro_step(self._handover.micro_step)
        return self._handover.micro_step

    def keep_buffers(self, resume_role: Callable[[], object]) -> None:
        """Call `resume_role`, then restore the model's buffers, so that the last forward pass's updates are kept."""
        restore_buffers = self.state.objects.save_tensors(with_parameters=False)
        if self._handover.stage is Stage.SYNC_POINT:
            self.driver.engine.note_early_pass()
        resume_role()
        if not self.is_halted:
            self.driver.engine.set_buffers(restore_buffers)

    def leave_sync_point(self) -> None:
        """Resume training if the workers are paused at a sync point. This is a collective call."""
        if self._handover.stage is Stage.SYNC_POINT and not self.is_halted:
            self.rendezvous.meet(TRAIN)

    def pause_if_wanted(self) -> None:
        """Pause for a checkpoint if rank 0 has asked for one. Call this only where the script could resume."""
        handover = self._handover
        if handover.checkpoint is not CheckpointStatus.WANTED or self.is_halted or handover.micro_step is not None:
            return
        self._deferred_batches += 1
        if self.state.has_pending_gradients and self._deferred_batches <= _MOST_DEFERRED_BATCHES:
            return
        if not self.driver.engine.update.count:
            self._deferred_batches = 0
            answers = self.rendezvous.meet(PAUSE, is_resumable=self.policy.can_resume)
            if any(answer.call == PAUSE and not answer.is_resumable for answer in answers):  # another worker's script
                self.warnings.warn_of_waiting_checkpoint()

    # Passes and epochs.

    def end_pass_if_over(self) -> None:
        """End the pass over the main training loader if the script has left it by `break` or done its last batch."""
        if is_in_backward_pass():  # which has taken its batch from the queue, but has left no gradients yet
            return
        lead = self.state.iterators.lead
        micro_step = self._handover.micro_step
        awaits_step = micro_step is not None and not micro_step.steps and self.state.has_pending_gradients
        if lead is not None and not (lead.is_active or (lead.is_exhausted and awaits_step)):
            self.policy.end_pass(lead)

    def await_end_of_pass(self, lead: LoaderIterator) -> bool:
        """Wait until all workers have ended their pass. Return True if it continues with lost workers' batches."""
        is_resumable = lead.is_open and self.policy.can_resume and not lead.source.awaits_loss
        answers = self.rendezvous.meet(END_PASS, lead.is_open, is_resumable)
        if answers and all(answer.call == END_PASS and answer.value for answer in answers) and self._take_over(lead):
            return True
        self.state.iterators.lead = None
        self.ended_passes += 1
        return False

    def _take_over(self, lead: LoaderIterator) -> bool:
        """Divide the unfinished batches of lost workers among the others, and return whether there were any.

        In `allreduce` this does nothing, since the batches were reassigned as soon as the worker was lost.
        """
        shard = lead.shard
        group = self.driver.group
        follower = self.driver.roles.follower
        if self.rendezvous.is_lockstep or not (group and follower and isinstance(shard, RoundRobinShard)):
            return False
        if len(group.peers) == shard.worker.world_size:
            return False
        arrived = follower.take_arrived()
        own = shard.list_done(arrived[group.transport.id])
        done = {number for answer in self.rendezvous.meet("takes over batches", own) for number in answer.value}
        lost_samples = sum(samples for peer, samples in arrived.items() if peer not in group.peers)
        if not shard.take_over(self.driver.worker, done, lost_samples):
            return False
        self.rendezvous.meet(TRAIN)
        return True

    def end_epoch(
        self, call: str, finishes: bool = False, is_resumable: bool = True, iterator: LoaderIterator | None = None
    ) -> None:
        """End the epoch on all workers, and report its logs to rank 0. This is a collective call.

        Args:
            call: END_EPOCH, END_PHASE or FINISH. With END_PHASE, this returns only when all workers' loops have ended.
            finishes: Whether the training is complete once all workers have ended the phase.
            is_resumable: Whether the script could resume from a checkpoint that is saved now.
            iterator: The iterator of the script's current batch, if it has one.
        """
        state = self.state
        state.count_step()
        self.rendezvous.rest()
        if self._handover.stage is Stage.DONE:
            return
        own = self._describe_epoch()
        answers = self.rendezvous.meet(call, own, call == END_PHASE and self.policy.counts_steps, iterator)
        if not answers:
            return
        calls = [answer.call for answer in answers]
        descriptions = [answer.value for answer in answers]

        state.objects.distributed.reshard()
        state.iterators.follow_draws(descriptions[0]["draws"])
        state.iterators.unjoined = None
        if FINISH in calls and call != FINISH:
            self.warnings.warn(f"worker {calls.index(FINISH)} has left its loop, so training ends", everywhere=True)
        exit_code = max((answer.exit_code for answer in answers), key=abs)
        is_exit = any(description["is_exiting"] for description in descriptions)
        if is_exit and state.has_checkpoints:
            is_resumable = self._save_at_exit(descriptions, exit_code)
            if not self._handover.is_training:  # a callback has stopped the training at that checkpoint
                return

        report = self._close_epoch(call, calls, descriptions, finishes, is_exit)
        report.is_resumable = is_resumable
        report.exit_code = exit_code
        self.rendezvous.leave(report)
        if call == END_PHASE and set(calls) != {END_PHASE}:  # other workers have further epochs
            self.end_epoch(call, finishes, is_resumable)

    def _describe_epoch(self) -> Tree:
        """Return what this worker tells the other workers at the end of an epoch."""
        description = self.comparison.describe(self.rendezvous.is_lockstep and self.driver.worker.world_size > 1)
        description["is_used"] = self.state.is_within_epoch or bool(self.state.logs)
        description["is_exiting"] = self.is_exiting
        description["unseen_outcome"] = self.unseen_outcome
        description["draws"] = self._offer_draws()
        return description

    def _close_epoch(
        self, call: str, calls: list[str], descriptions: list[Tree], finishes: bool, is_exit: bool
    ) -> Report:
        """Compare the workers, begin the next epoch, and return the report for rank 0 on the epoch that has ended.

        Args:
            call: This worker's call of `end_epoch`, which has got `finishes`.
            calls: The calls of all workers.
            descriptions: Each worker's result of `_describe_epoch`.
            is_exit: Whether an exit has interrupted the loop of any worker.
        """
        state = self.state
        are_alike = set(calls) == {call}
        if are_alike and call != FINISH:
            self.comparison.check_weights(descriptions)
        self.comparison.end_epoch(descriptions)

        is_complete = are_alike and call == END_PHASE and finishes
        is_used = any(description["is_used"] for description in descriptions)
        logs = state.logs.read() if is_used else None
        is_remainder = self._latest_policy.counts_steps and set(calls) != {END_EPOCH}
        outdated = state.scores.end_epoch(state.logs, self.place)
        state.epoch += logs is not None
        self._begin_epoch()
        return Report(
            logs=logs,
            stops=is_complete or FINISH in calls,
            is_complete=is_complete,
            is_remainder=is_remainder or is_exit,  # an exit may come before the validation
            unseen_outcome=max(description["unseen_outcome"] for description in descriptions),
            outdated_scores=[] if is_exit or FINISH in calls else outdated,  # a last validation may be left out
        )

    def _save_at_exit(self, descriptions: list[Tree], exit_code: int) -> bool:
        """Save the open epoch, if all workers have left it at the same place, with equal and finite weights.

        All workers call this. Returns whether the end of the epoch gets the checkpoint instead.
        """
        state = self.state
        trained = state.iterators.trained
        place = self._exit_place
        for iterator in trained:  # a checkpoint has the positions of open passes only, and the exit has closed them
            is_cycled = iterator.spans_epochs and iterator.has_steps_left
            if place is ExitPlace.END_OF_PASS:
                iterator.state = IteratorState.CLOSED
            elif is_cycled or (place is ExitPlace.NEXT_STEP and iterator in state.passes.current):
                iterator.state = IteratorState.OPEN
        can_resume = place is not ExitPlace.NEXT_STEP or not state.is_within_epoch or self._latest_policy.can_resume
        is_sound = can_resume and self.restoring is None and self.comparison.are_weights_sound(descriptions)
        position = [int(place), is_sound, *(iterator.seeds.number for iterator in state.passes.current)]
        if self.rendezvous.is_lockstep:
            position += [state.step, *(iterator.shard.position - len(iterator.queue.waiting) for iterator in trained)]
        answers = self.rendezvous.meet("compares its position", position)
        if not is_sound or any(answer.value != position for answer in answers):
            return False
        if place in (ExitPlace.NEXT_STEP, ExitPlace.END_OF_PASS):
            with self.pass_end.go_back(state) if self.pass_end else nullcontext():
                self.rendezvous.leave(Report(is_resumable=True, saves=True, exit_code=exit_code))
                self.rendezvous.rest(is_expected=True)
        return place is ExitPlace.NEXT_EPOCH

    def _begin_epoch(self) -> None:
        state = self.state
        state.logs = Means()
        state.is_within_epoch = False
        state.epoch_random = None
        if not self.policy.counts_steps:
            state.iterators.end_epoch()
        self.ended_passes = 0
        self.micro_steps = 0
        self.centred_at = None
        self.pass_end = None
        state.passes.end_epoch()

    # The end.

    def note_trained_weights(self) -> None:
        """Record a checksum of the weights as the script leaves its loop, so that `finish` can detect later changes."""
        if self._handover.stage is not Stage.DONE and not self.rendezvous.is_lockstep:
            self.trained_sums = self.state.objects.sum_weights()

    def note_unseen_exit(self) -> None:
        """Record that the script is exiting with an unknown code, which may tell of a failure if the loop was left."""
        is_complete = self.phase_policy is None or self._handover.is_over or self.phase_policy.is_complete
        if not is_complete:
            self.unseen_outcome = "done" if is_complete is None else "stopped"

    def finish(self) -> None:
        """End the training on all workers. Keep any weights that the script has loaded since it left its loop."""
        objects = self.state.objects
        if self._handover.stage is Stage.SETUP:
            self.start(None)
        objects.load_late_objects()
        objects.end_restoring()
        if self.is_exiting and self._handover.is_training and self.state.has_checkpoints:
            self._exit_place = ExitPlace.NEXT_EPOCH if self._handover.is_over else self._latest_policy.find_exit_place()
        if self._handover.stage is not Stage.DONE:
            with ExitStack() as afterwards:
                if self.trained_sums is not None and self.trained_sums != objects.sum_weights():
                    afterwards.callback(objects.save_tensors(with_parameters=True))
                self.end_epoch(FINISH)
        self.is_finished = True
        self.at_finish.close()
        # Let go of the models and optimizers. The run itself lives on, for `Run.mean` and the prepared loaders.
        self.before_start.clear()
        self.on_start.clear()
        self.final_buffers = self.pass_end = None
        self.watch.release()
        objects.release()
        self.driver.log.close()

    def _break_cycles(self, first_policy: EpochPolicy) -> None:
        """Let a closed run, with its data and its connections, be freed without a garbage collection."""
        self.awaits_first_loss = lambda: False
        first_policy.release()
        if self.phase_policy:
            self.phase_policy.release()


class LoopStatus:
    """Implements `OpenLoop`, which tells `nnlo.evaluate` and `nnlo.predict` where a run stands."""

    def __init__(self, progress: Progress) -> None:
        self._progress = progress
        self._handover = progress.driver.handover

    @property
    def is_training(self) -> bool:
        return self._handover.is_training

    @property
    def has_ended(self) -> bool:
        return self._handover.stage is Stage.DONE

    @property
    def has_own_weights(self) -> bool:
        return self.is_training and not self._progress.rendezvous.is_lockstep

    @property
    def absent_ranks(self) -> Collection[int]:
        # From the first `prepare` on, a server waits there for the workers' next one, or serves.
        if self._handover.stage is Stage.SETUP and not self._progress.has_prepared:
            return ()
        return self._progress.driver.server_ranks

    def list_training_loaders(self) -> list[object]:
        return [source.loader for source in self._progress.state.iterators.sources.values() if source.trains]

    def is_beyond_others(self) -> bool:
        progress = self._progress
        lead = progress.state.iterators.lead
        if lead is None or not self.has_own_weights or progress.policy.counts_steps:
            return False
        if lead.prefetch_depth or lead.is_threaded:  # the shard is ahead of the script
            return False
        if not lead.shard.is_beyond_others:
            return False
        progress.end_pass_if_over()
        return progress.state.iterators.lead is not None

    def advance_messages(self) -> None:
        driver = self._progress.driver
        if self.is_training and driver.group and not driver.is_running:
            transport = driver.group.transport
            driver.ask(partial(transport.wait, [], transport.clock()))
