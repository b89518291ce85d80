"""The backward pass and the optimizer's step of a user's own loop, in each mode, and the mistakes that they notice."""

from __future__ import annotations

import functools
import types
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from nnlo import compatibility as terms
from nnlo.compatibility import refuse
from nnlo.errors import OptionsError
from nnlo.loop.course import Clock, Course
from nnlo.loop.data.passes import Pass
from nnlo.loop.driver import RoleDriver
from nnlo.loop.gathering import stop_nan
from nnlo.loop.handover import Stage, Stepping, Turn
from nnlo.loop.loaders import Fetcher
from nnlo.loop.meetings import Meetings, name_loader
from nnlo.loop.roles.peers import AllreduceWorker
from nnlo.loop.state import LoopState
from nnlo.tensors.sharded import is_sharded
from nnlo.torch_compat import mark_stepped

#: A turn ends after so many steps even if the script fetches no other batch, so that workers exchange and report.
_MOST_STEPS = 64


class Steps:
    """Wraps `step` of the prepared optimizers, until training ends.

    A turn ends where the script fetches its next batch. Without a prepared loader, it ends with the step.

    Attributes:
        has_gathered: Whether backward passes may lead through `Run.gather` or a `SyncBatchNorm`.
        has_loaded_state: Whether the script has loaded a state into its optimizer that the server's copy lacks.
        has_loaded_weights: Whether it has called `Run.load` during the training.
        trainable: The parameters that were trainable when they were prepared.
        mean: `Run.mean`, for the result of a closure.
    """

    mean: Callable[[Any, float], Any]

    def __init__(
        self,
        driver: RoleDriver,
        state: LoopState,
        meetings: Meetings,
        course: Course,
        fetcher: Fetcher,
        options: dict[str, Any],
    ) -> None:
        self._driver = driver
        self._handover = driver.handover
        self._state = state
        self._meetings = meetings
        self._course = course
        self._fetcher = fetcher
        self._mode = options["mode"]
        self._keeps_best = bool(options.get("save_best") or options.get("keep_best"))
        self._stepping = driver.handover.stepping
        self._has_codec = bool(options.get("compress"))
        self._watches_weights = self._stepping is Stepping.SENT and not options.get("hogwild")
        self._sums_after_step: list[list[float]] | None = None
        self._watched: set[Tensor] = set()
        self._batches: Sequence[Pass] = ()  # the passes of the last backward pass
        self._sizes: list[int] = []  # the samples of its batches
        self._final_buffers: Callable[[], None] | None = None
        self._is_in_backward = False
        self._stepped_in_backward: list[Optimizer] = []
        self._is_in_step = False
        self._has_foreign_gradients = False
        self._has_unsynced_gradients = False
        self._resumes_at_step = 0
        self.has_loaded_state = False
        self.has_loaded_weights = False
        self._syncs = True
        self.has_gathered = False
        self.trainable: dict[Tensor, None] = {}
        course.at_finish.enter_context(register_optimizer_step_pre_hook(self._refuse_unprepared))
        fetcher.before_end = self._average_accumulated

    @property
    def has_dropped_step(self) -> bool:
        """Whether the script has gone on with its loop after the end of the training."""
        return self._final_buffers is not None

    def adopt(self, optimizer: Optimizer) -> None:
        """Take over an optimizer's `step`. Raises OptionsError if the mode has room for only one, and has that."""
        if self._state.objects.optimizers and self._stepping.is_by_role:
            refuse(terms.SEVERAL_OPTIMIZERS, mode=self._mode)
        parameters = [one for group in optimizer.param_groups for one in group["params"] if one.requires_grad]
        if self._handover.stage is Stage.SETUP:
            self.trainable |= dict.fromkeys(parameters)
        self._watch(parameters)
        self._wrap(optimizer, "step", self._step)
        if self._stepping is Stepping.SENT:
            self._wrap(optimizer, "state_dict", self._save_absent_state)
            self._wrap(optimizer, "load_state_dict", self._load_absent_state)

    def _watch(self, parameters: Iterable[Tensor]) -> None:
        for parameter in set(parameters) - self._watched:
            self._watched.add(parameter)
            self._course.at_finish.enter_context(parameter.register_post_accumulate_grad_hook(self._note_gradient))  # type: ignore[no-untyped-call]

    def _wrap(self, optimizer: Optimizer, name: str, wrapper: Callable[..., Any]) -> None:
        original = getattr(optimizer, name)

        @functools.wraps(original)
        def method(_: Optimizer, *args: Any, **kwargs: Any) -> Any:
            return wrapper(optimizer, original, *args, **kwargs)

        bound = types.MethodType(method, optimizer)  # a later scheduler expects a method
        if name == "state_dict":  # it has no state after the training either
            vars(optimizer)[name] = bound
        else:
            self.replace_method(optimizer, name, bound)

    def replace_method(self, owner: object, name: str, method: Callable[..., Any]) -> None:
        """Give an object another method, until training ends."""
        attributes = vars(owner)
        if name in attributes:
            self._course.at_finish.callback(attributes.__setitem__, name, attributes[name])
        else:
            self._course.at_finish.callback(attributes.pop, name)
        attributes[name] = method

    def _save_absent_state(self, _: Optimizer, original: Callable[[], Any]) -> Any:
        if self._handover.stage is not Stage.SETUP and not self._state.objects.is_internal:
            self._meetings.warn(
                f"optimizer.state_dict() has no state of this training, since a copy takes the steps in --mode "
                f"{self._mode}: to resume with it, give nnlo.init() checkpoint= and restore=",
                everywhere=True,
            )
        return original()

    def _load_absent_state(self, _: Optimizer, original: Callable[[Any], None], state: Any) -> None:
        if state["state"] and not self._state.objects.is_internal:
            self.has_loaded_state = self._driver.has_remote_server or self._handover.stage is not Stage.SETUP
        original(state)

    # The backward pass.

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        """See `Run.no_sync`. torch cannot average afterwards, so it syncs for a step that may follow the pass."""
        distributed = self._state.objects.distributed
        if not self._syncs or (distributed.roots and self._may_be_last_batch()):
            yield
            return
        self._syncs = False
        try:
            with distributed.no_sync():
                yield
        finally:
            self._syncs = True

    def _may_be_last_batch(self) -> bool:
        one = self._fetcher.find_training()
        if one is None or self._course.clock is Clock.STEPS:
            return False
        return one.is_threaded or one.deal.steps in (None, one.deal.position)

    def _note_gradient(self, parameter: Tensor) -> None:
        if self._state.objects.distributed.holds_gradients and is_sharded(parameter):
            self._state.objects.distributed.holds_gradients = False
        if not self._is_in_backward:
            self._has_foreign_gradients = True

    def backward(self, loss: Tensor, samples: float | None, keywords: dict[str, Any]) -> None:
        """See `Run.backward`."""
        state = self._state
        if self._course.is_finished:
            refuse(terms.ENDED, call="run.backward()")
        self._driver.repeat_swallowed_error()
        if samples is not None and not samples >= 0:
            raise OptionsError(f"run.backward(): samples must be 0 or more, not {samples}")
        if self.has_loaded_weights and self._stepping is Stepping.SENT:
            refuse(terms.LATE_LOAD, mode=self._mode)
        self._check_lost_changes()
        self._check_validated_weights()
        sources = state.passes.find_sources()
        if sources or not any(one.is_open or one is state.passes.last_tail for one in self._batches):
            self._batches = sources
            self._sizes = [one.current.samples for one in sources]
        ended = state.passes.find_ended(sources)
        self._sizes += [one.samples for one in ended if one.fetched == 1 and (self._sizes or one.source.trains)]
        sizes = self._sizes or [max(1, state.passes.kept_batch_size if samples is None else round(samples))]
        weight = float(sizes[0] if samples is None or not any(sizes) else samples)
        is_averaged = self._stepping is Stepping.AVERAGED
        if weight and not (is_averaged or self._course.is_halted):  # before the role can change the weights
            self._differentiate(loss, None, keywords)
        turn = self._handover.turn
        if turn is None or (sources and not self._is_in_step):
            turn = self._course.begin_turn(sizes[0] or max(sizes), sources[0] if sources else None)
        self._fetcher.use(sources, ended, samples is not None)
        if turn is not None and (worker := self._driver.allreduce):
            self._average_backward(worker, loss, weight, keywords)
        if turn is None or self._course.is_halted:
            self._drop_step()
            return
        self._meetings.warn_of_unjoined()
        self._has_foreign_gradients = False
        is_evaluated_again = self._is_in_step and state.has_pending_gradients  # by a closure
        state.has_pending_gradients = True
        if turn.loss is None:
            turn.loss = self._unscale(loss.detach())
            turn.weight = weight
        elif weight and not is_evaluated_again:
            turn.loss = turn.loss + self._unscale(loss.detach())
        if self._stepped_in_backward:
            *earlier, last = self._stepped_in_backward
            self._stepped_in_backward = []
            turn.steps += earlier
            self._end_step(turn, last)
        elif not state.objects.optimizers and self._syncs:
            self._end_step(turn, None)

    def _differentiate(self, loss: Tensor, factor: float | None, keywords: dict[str, Any]) -> None:
        if factor is not None:
            keywords = keywords | {"gradient": factor * keywords.get("gradient", torch.ones_like(loss))}
        self._is_in_backward = True
        try:
            loss.backward(**keywords)  # type: ignore[no-untyped-call]
        finally:
            self._is_in_backward = False

    def _average_backward(self, worker: AllreduceWorker, loss: Tensor, weight: float, keywords: dict[str, Any]) -> None:
        """Gradients that are mixed before they are averaged, over batches or workers, have to be weighted first."""
        ask = self._driver.ask
        mean = worker.mean
        distributed = self._state.objects.distributed
        distributed.holds_gradients = any(one.requires_grad and is_sharded(one) for one in distributed.parameters)
        if distributed.roots and mean.is_needed and loss.grad_fn is None:
            refuse(terms.CONSTANT_LOSS)
        if not mean.is_needed:
            if weight:
                self._differentiate(loss, None, keywords)
            self._has_unsynced_gradients = not self._syncs and bool(distributed.roots)
            return
        trained = (one for one in self._state.objects.list_optimized() if one.requires_grad)
        if new := [one for one in trained if one not in mean.parameters and one not in distributed.parameters]:
            if self._has_codec:
                refuse(terms.LATE_PARAMETERS, mode=self._mode)
            self._watch(new)
            mean.add_parameters(new)
        worker.collectives.loader = name_loader(self._batches[0] if self._batches else None)
        if self._has_codec:
            mean.follow_loss_scale(self._read_loss_scale())
        factor = None
        needs_all = self.has_gathered or bool(distributed.roots)  # the backward pass itself communicates
        if not self._syncs or self._has_unsynced_gradients or needs_all:
            factor = ask(partial(mean.weigh, weight))
        share = weight if factor is None else 1.0
        overlaps = mean.overlaps and self._syncs and not needs_all
        if overlaps:
            ask(partial(mean.begin, share, loss if weight else None))
        if needs_all:
            if not weight and not loss.isfinite().all():
                stop_nan(loss)
            with torch.autograd.set_multithreading_enabled(not self.has_gathered):  # MPI stays on this thread
                self._differentiate(loss, factor, keywords)
        elif weight:
            self._differentiate(loss, factor, keywords)
        self._has_unsynced_gradients = not self._syncs
        if self._syncs and mean.parameters:
            ask(mean.finish if overlaps else partial(mean.average, share))

    def _average_accumulated(self) -> None:
        """Average what has accumulated within `no_sync`, for a step that may follow the last batch of a pass."""
        if (
            self._has_unsynced_gradients
            and not self._state.objects.distributed.roots
            and (worker := self._driver.allreduce)
        ):
            self._has_unsynced_gradients = False
            self._driver.ask(partial(worker.mean.average, 1.0))

    def _drop_step(self) -> None:
        """The script goes on where nothing is trained any more: its step has to leave the model as it is."""
        objects = self._state.objects
        self._has_unsynced_gradients = False
        self._state.has_pending_gradients = False
        for parameter in objects.list_optimized():
            parameter.grad = torch.zeros_like(parameter) if parameter.requires_grad else None  # as a GradScaler expects
        if self._handover.stage is Stage.DONE:
            self._final_buffers = self._final_buffers or objects.save_tensors(with_parameters=False)
            self._final_buffers()
            if self._course.clock is Clock.PASSES:
                self._meetings.warn(
                    "training has ended, and the rest of the loop trains nothing: run.epochs() and run.steps() end "
                    "with it",
                    everywhere=True,
                )
        elif not self._handover.is_over:
            self._meetings.warn(
                "another worker has no more batches, so this one's further batches are not trained on: in --mode "
                "allreduce, call run.backward() equally often on all workers",
                everywhere=True,
            )

    def _unscale(self, loss: Tensor) -> Tensor:
        loss = loss.mean() if loss.dim() else loss
        scale = self._read_loss_scale()
        return loss if scale == 1 else loss / scale

    def _read_loss_scale(self) -> float:
        scalers = (one for one in self._state.objects.others if isinstance(one, torch.amp.GradScaler))
        return next((scaler.get_scale() for scaler in scalers), 1.0)

    # The step.

    def _step(self, optimizer: Optimizer, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if self._is_in_step or self._driver.is_running or self._course.is_finished or not self._driver.is_open:
            return original(*args, **kwargs)
        worker = self._driver.allreduce
        if self._course.is_halted or (worker and worker.collectives.lost):
            mark_stepped(optimizer)
            self._end_step(self._handover.turn, optimizer)
            return None
        if self._is_in_backward and self._stepping is Stepping.AVERAGED:  # by a hook of a parameter
            parameters = (parameter for group in optimizer.param_groups for parameter in group["params"])
            if self._driver.place.workers > 1 and not all(map(is_sharded, parameters)):
                refuse(terms.STEP_IN_BACKWARD)
            self._stepped_in_backward.append(optimizer)
            return original(*args, **kwargs)
        closure = args[0] if args else kwargs.get("closure")
        self._check_step(optimizer, has_closure=closure is not None)
        if closure is not None and self._stepping is Stepping.AVERAGED:
            args = ()
            kwargs["closure"] = partial(self._average_closure, closure)
        result = None
        if not self._stepping.is_by_role:
            self._is_in_step = True
            try:
                result = original(*args, **kwargs)
            finally:
                self._is_in_step = False
        elif _unscale_gradients(optimizer):
            mark_stepped(optimizer)
        else:
            return None
        self._end_step(self._handover.turn, optimizer)
        if self._watches_weights and self._handover.stage is Stage.TRAINING:
            self._watches_weights = False
            self._sums_after_step = self._state.objects.sum_weights()
            self._resumes_at_step = self._driver.resumes
        return result

    def _average_closure(self, closure: Callable[[], Any]) -> Any:
        loss = closure()
        if self._has_foreign_gradients:
            refuse(terms.OWN_BACKWARD)
        turn = self._handover.turn
        return loss if loss is None or turn is None else self.mean(loss, turn.weight)

    def _end_step(self, turn: Turn | None, optimizer: Optimizer | None) -> None:
        state = self._state
        course = self._course
        if optimizer is not None and self._handover.stage in (Stage.TRAINING, Stage.SYNC_POINT):
            self._driver.roles.optimizers.note_step(optimizer)
        self._handover.has_stepped |= state.has_pending_gradients
        state.has_stepped |= course.clock is not Clock.STEPS and state.has_pending_gradients
        state.has_pending_gradients = False
        state.objects.distributed.holds_gradients = False
        if turn is None:
            course.note_step()
            state.count_step()
            return
        is_repeated = optimizer in turn.steps
        turn.steps.append(optimizer)
        if any(one.is_open and not one.is_threaded for one in self._batches):
            if self._stepping.is_by_role or len(turn.steps) >= _MOST_STEPS:
                self._meetings.end_turn()
        elif is_repeated or not self._awaits_optimizer(turn):
            self._meetings.end_turn()
            for one in self._batches:
                one.is_fresh = True
            if not self._batches or self._batches[0].is_threaded:
                state.count_step()
            course.settle()
            if course.clock is Clock.PASSES and optimizer is not None:
                course.pause_if_wanted()
            elif course.clock is Clock.EPOCHS and self._handover.wants_checkpoint and not self._batches:
                self._meetings.warn("the checkpoint waits for the end of the epoch: run.steps() saves after any step")

    def _awaits_optimizer(self, turn: Turn) -> bool:
        """Whether another optimizer is still to step in this turn, for parameters of its own."""
        objects = self._state.objects
        if len(objects.optimizers) < 2:
            return False
        stepped = {one for optimizer in turn.steps for group in optimizer.param_groups for one in group["params"]}
        return any(one.requires_grad and one not in stepped for one in objects.list_optimized())

    def _check_lost_changes(self) -> None:
        """Warn if the script has changed weights after its first step, where they are those of a server."""
        sums = self._sums_after_step
        self._sums_after_step = None
        if sums is None:
            return
        if self._driver.resumes != self._resumes_at_step:  # the server has changed them meanwhile
            self._watches_weights = True
        elif sums != self._state.objects.sum_weights():
            self._meetings.warn(
                f"the loop changes weights after optimizer.step(), which --mode {self._mode} loses: choose allreduce, "
                "local or easgd"
            )

    def _check_validated_weights(self) -> None:
        if self._keeps_best and self._course.clock is Clock.STEPS and self._state.has_validated:
            self._meetings.warn(
                "the loop trains between a validation and the end of its step, so the weights that are kept as the "
                "best are one step past the validated ones: validate after optimizer.step()"
            )

    def _check_step(self, optimizer: Optimizer, has_closure: bool) -> None:
        """Raises OptionsError if this step would train other than the script means it to."""
        if self._has_foreign_gradients and not has_closure:
            refuse(terms.OWN_BACKWARD)
        self._has_foreign_gradients = False
        if self._has_unsynced_gradients:
            is_after_pass = self._batches and not any(one.is_active for one in self._batches)
            if not is_after_pass or self._state.objects.distributed.roots:
                refuse(terms.UNSYNCED_STEP)
            self._average_accumulated()
        if self._stepping.is_by_role and has_closure:
            refuse(terms.STEP_CLOSURE, mode=self._mode)
        if self._stepping.is_by_role and self._handover.turn is None:
            refuse(terms.EXTRA_STEP, mode=self._mode)
        if self.has_loaded_state:
            self._meetings.warn(
                f"optimizer.load_state_dict() does not reach the copy that takes the steps in --mode {self._mode}: "
                "load the state before run.prepare(), or give nnlo.init() checkpoint= and restore="
            )
        if self._stepping is not Stepping.AVERAGED:
            parameters = (parameter for group in optimizer.param_groups for parameter in group["params"])
            if any(parameter.grad is not None and parameter not in self.trainable for parameter in parameters):
                refuse(terms.LATE_PARAMETERS, mode=self._mode)

    def _refuse_unprepared(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        objects = self._state.objects
        if self._is_in_step or self._driver.is_running or self._handover.stage is Stage.DONE or optimizer in objects:
            return
        prepared = set(nn.ModuleList(objects.modules).parameters())
        if any(parameter in prepared for group in optimizer.param_groups for parameter in group["params"]):
            refuse(terms.UNPREPARED_STEP, kind=type(optimizer).__name__)


def _unscale_gradients(optimizer: Any) -> bool:
    """Do what a GradScaler leaves to a fused optimizer; returns False if that would skip the step."""
    if getattr(optimizer, "found_inf", False):
        return False
    if (scale := getattr(optimizer, "grad_scale", None)) is not None:
        optimizer.grad_scale = None
        for group in optimizer.param_groups:
            for parameter in group["params"]:
                if parameter.grad is not None:
                    parameter.grad.div_(scale)
    return True
