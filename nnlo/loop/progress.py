"""The progress of a custom loop: its start, its micro-steps, the ends of its passes and epochs, and its end."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial

from nnlo.loop.data.iterators import LoaderIterator
from nnlo.loop.data.shards import RoundRobinShard
from nnlo.loop.diagnostics.comparison import Comparison
from nnlo.loop.handover import CheckpointStatus, MicroStep, Report, Stage
from nnlo.loop.logs import Means
from nnlo.loop.rendezvous import END_EPOCH, END_PASS, END_PHASE, FINISH, PAUSE, START, TRAIN, Rendezvous
from nnlo.loop.roles.setup import Length
from nnlo.loop.seeding import Seeding
from nnlo.storage.checkpoint.serialize import Tree
from nnlo.torch_compat import is_in_backward_pass
from nnlo.training.seeds import keep_random_state

#: A checkpoint waits for the step that ends an accumulation of gradients, but at most this many batches.
_MOST_DEFERRED_BATCHES = 256


class EpochPolicy(ABC):
    """Says what ends an epoch, and where the script can resume. `nnlo.loop.epochs` has a policy for each kind of loop.

    Attributes:
        counts_steps: Whether the loop goes by steps, for which passes over loaders mean nothing.
    """

    counts_steps = False

    def __init__(self, progress: Progress) -> None:
        self._progress = progress
        self._state = progress.state
        self._handover = progress.driver.handover

    @property
    @abstractmethod
    def moment(self) -> str:
        """Where the script is, in words. Checkpoints store this with the objects that the script prepares there."""

    @property
    def epoch(self) -> int | None:
        """The epoch for samplers and datasets; None if each pass over a loader is an epoch to them."""
        return None

    def begin_pass(self) -> None:  # noqa: B027
        """The script is about to fetch the first batch of a pass."""

    def begin_micro_step(self, iterator: LoaderIterator | None) -> None:
        """Bring the worker into the training, after a forward pass on a batch that may be from `iterator`."""
        if self._handover.stage is Stage.SYNC_POINT and not self._handover.is_over:
            self._progress.keep_buffers(partial(self._progress.rendezvous.meet, TRAIN, iterator=iterator))

    def end_step(self, has_optimizer: bool) -> None:  # noqa: B027
        """A step has ended its micro-step, since no fetch from a prepared loader will."""

    def end_pass(self, lead: LoaderIterator) -> bool:
        """End the leading pass; returns True if it goes on instead, with the batches of lost workers."""
        return self._progress.await_end_of_pass(lead)

    @abstractmethod
    def is_inner_loop(self, iterator: LoaderIterator) -> bool:
        """Whether checkpoints may follow the batches of an iterator with which the training of an epoch begins."""


class Progress:
    """Follows the script through the training, and has the worker's role keep up with the script.

    Args:
        rendezvous: The calls of all workers.
        seeding: The random numbers.
        make_policy: Builds the policy for training outside `Run.epochs` and `Run.steps`.

    Attributes:
        policy: The policy of the loop that the script is in.
        phase_policy: The policy of the last phase that the script has begun.
        phases: The number of phases that the script has left.
        before_start: Called before the training is set up.
        on_start: Called once the training is set up, with its length.
        at_finish: Is closed when the script ends the training, or an error does.
        micro_steps: The micro-steps of this epoch.
        ended_passes: The leading passes that have ended in this epoch.
        inner_loop: The iterators of this epoch within which the script can resume.
        restoring: Until a resumed script is back where its checkpoint was saved, loads the checkpoint again.
        trained_sums: The weights as the script has left its loop with them; None while it trains.
        final_buffers: Once the script trains on after the end of the training, puts the final buffers back.
        is_finished: Whether the script has ended the training.
    """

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
        self.policy = make_policy(self)
        self.phase_policy: EpochPolicy | None = None
        self.phases = 0
        self.before_start: list[Callable[[], None]] = []
        self.on_start: list[Callable[[Length], None]] = []
        self.at_finish = self.driver.at_close.enter_context(ExitStack())
        self.micro_steps = 0
        self.ended_passes = 0
        self.inner_loop: list[LoaderIterator] = []
        self.restoring: ExitStack | None = None
        self.trained_sums: list[list[float]] | None = None
        self.final_buffers: Callable[[], None] | None = None
        self.is_finished = False

    @property
    def is_halted(self) -> bool:
        """Whether nothing more is trained in this epoch."""
        worker = self.driver.allreduce
        is_cut_short = worker is not None and worker.rendezvous.is_cut_short
        return self._handover.stage is Stage.DONE or self._handover.is_over or is_cut_short

    def start(self, length: Length | None, iterator: LoaderIterator | None = None) -> None:
        """Set the training up, and load any checkpoint. Without a length, end the run without a training."""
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
        self.seeding.fix(driver.roles.seeds)
        for on_start in self.on_start:
            on_start(length)
        saved = driver.roles.restored
        driver.roles.restored = None
        if self._handover.stage is Stage.DONE:
            self.state.logs.clear()
        elif saved is not None:
            self.restoring = ExitStack()
            self.restoring.enter_context(keep_random_state())
            self.restoring.callback(objects.load_late_objects)
            self.restoring.callback(objects.load_trainable, saved["objects"])
            self.restoring.callback(self.state.load_state_dict, saved)
            self.restoring.callback(objects.save_tensors(with_parameters=True))
            self.restoring.callback(objects.distributed.reshard)

    def _offer_draws(self) -> Tree:
        """On the first worker, what the next orders follow from; nothing if workers may be in different passes."""
        is_in_pass = self.policy.counts_steps or any(iterator.is_active for iterator in self.state.iterators.trained)
        may_drift = self._handover.is_training and is_in_pass and not self.rendezvous.is_lockstep
        return {} if self.driver.worker.rank or may_drift else self.state.iterators.save_draws()

    def reload(self) -> None:
        """The script is back where its checkpoint was saved: undo what its code has done again on the way there."""
        if self.restoring is not None:
            with self.state.generators.use_workers():
                self.restoring.close()
            self.restoring = None

    # Micro-steps.

    def begin_micro_step(self, samples: int, iterator: LoaderIterator | None) -> MicroStep | None:
        """The script trains on a new batch, which may be from `iterator`; returns None if nothing is trained."""
        state = self.state
        if self._handover.micro_step is not None:  # a worker that was lost in this batch's forward pass aborts its step
            self.rendezvous.end_micro_step()
        self.end_pass_if_over()
        if iterator is not None:
            state.count_step()
        self.policy.begin_micro_step(iterator)
        if self.is_halted:
            return None
        if not self.micro_steps:
            self.restoring = None
            for warning in state.objects.end_restoring():
                self.warnings.warn(f"restore: {warning}")
        self.micro_steps += 1
        self.trained_sums = None
        state.is_within_epoch = True
        self._handover.micro_step = MicroStep(samples)
        self.driver.engine.begin_micro_step(self._handover.micro_step)
        return self._handover.micro_step

    def keep_buffers(self, resume_role: Callable[[], object]) -> None:
        """Call `resume_role` after a forward pass, whose changes to the model's buffers have to stay."""
        restore_buffers = self.state.objects.save_tensors(with_parameters=False)
        resume_role()
        if not self.is_halted:
            restore_buffers()

    def leave_sync_point(self) -> None:
        """The script goes on with the training."""
        if self._handover.stage is Stage.SYNC_POINT and not self.is_halted:
            self.rendezvous.meet(TRAIN)

    def pause_if_wanted(self) -> None:
        """Let rank 0 save the checkpoint that it waits for, if any. Call this where the script could resume."""
        handover = self._handover
        if handover.checkpoint is not CheckpointStatus.WANTED or self.is_halted or handover.micro_step is not None:
            return
        self._deferred_batches += 1
        is_position_known = all(iterator.is_position_known for iterator in self.state.iterators.of_last_loss)
        should_wait = self.state.has_pending_gradients or not is_position_known
        if should_wait and self._deferred_batches <= _MOST_DEFERRED_BATCHES:
            return
        if not self.driver.engine.update.count:
            self._deferred_batches = 0
            self.rendezvous.meet(PAUSE, is_resumable=True)

    # Passes and epochs.

    def end_pass_if_over(self) -> None:
        """End the leading pass if the script has left it, as by `break`, or has stepped for its last queued batch."""
        if is_in_backward_pass():  # which has taken its batch from the queue, but has left no gradients yet
            return
        lead = self.state.iterators.lead
        micro_step = self._handover.micro_step
        awaits_step = micro_step is not None and not micro_step.steps and self.state.has_pending_gradients
        if lead is not None and not (lead.is_active or (lead.is_exhausted and awaits_step)):
            self.policy.end_pass(lead)

    def await_end_of_pass(self, lead: LoaderIterator) -> bool:
        """Wait until all workers' updates have arrived; see `EpochPolicy.end_pass`."""
        may_hold_batches = lead.source.groups.fetches > 0  # on which it has yet to train
        is_resumable = lead.is_open and lead in self.inner_loop and not may_hold_batches
        answers = self.rendezvous.meet(END_PASS, lead.is_open, is_resumable)
        if answers and all(answer.call == END_PASS and answer.value for answer in answers) and self._take_over(lead):
            return True
        self.state.iterators.lead = None
        self.ended_passes += 1
        return False

    def _take_over(self, lead: LoaderIterator) -> bool:
        """Share the batches that lost workers have left. Workers in lockstep have done so at once."""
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
        """End the epoch together with all workers. With END_PHASE, wait until all workers have ended their phase."""
        state = self.state
        state.count_step()
        self.rendezvous.rest()
        if self._handover.stage is Stage.DONE:
            return
        value = self.comparison.describe(self.rendezvous.is_lockstep and self.driver.worker.world_size > 1)
        value["is_used"] = state.is_within_epoch or bool(state.logs)
        value["draws"] = self._offer_draws()
        answers = self.rendezvous.meet(call, value, call == END_PHASE and self.policy.counts_steps, iterator)
        if not answers:
            return
        state.objects.distributed.reshard()
        state.iterators.follow_draws(answers[0].value["draws"])
        self.warnings.check_joined()
        calls = [answer.call for answer in answers]
        are_alike = calls.count(call) == len(calls)
        if FINISH in calls and call != FINISH:
            self.warnings.warn(f"worker {calls.index(FINISH)} has left its loop, so training ends", everywhere=True)
        if are_alike and call != FINISH:
            self.comparison.check_weights([answer.value for answer in answers])
        self.comparison.end_epoch([answer.value for answer in answers])
        is_complete = are_alike and call == END_PHASE and finishes
        logs = state.logs.read() if any(answer.value["is_used"] for answer in answers) else None
        is_remainder = (self.phase_policy or self.policy).counts_steps and calls.count(END_EPOCH) < len(calls)
        state.epoch += logs is not None
        self._begin_epoch()
        self.rendezvous.leave(Report(is_resumable, logs, is_complete or FINISH in calls, is_complete, is_remainder))
        if call == END_PHASE and not are_alike:
            self.end_epoch(call, finishes, is_resumable)

    def _begin_epoch(self) -> None:
        state = self.state
        state.logs = Means()
        state.is_within_epoch = False
        state.epoch_random = None
        if not self.policy.counts_steps:
            state.iterators.end_epoch()
        self.ended_passes = 0
        self.micro_steps = 0
        self.inner_loop = []

    # The end.

    def note_trained_weights(self) -> None:
        """The script has left its loop, so that further changes to the weights are no part of the training."""
        if self._handover.stage is not Stage.DONE and not self.rendezvous.is_lockstep:
            self.trained_sums = self.state.objects.sum_weights()

    def finish(self) -> None:
        """End the training, on all workers. Weights that the script has loaded after its loop stay."""
        objects = self.state.objects
        if self._handover.stage is Stage.SETUP:
            self.start(None)
        objects.load_late_objects()
        objects.end_restoring()
        if self._handover.stage is not Stage.DONE:
            with ExitStack() as afterwards:
                if self.trained_sums is not None and self.trained_sums != objects.sum_weights():
                    afterwards.callback(objects.save_tensors(with_parameters=True))
                self.end_epoch(FINISH)
        self.is_finished = True
        self.at_finish.close()
