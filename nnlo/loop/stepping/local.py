"""`run.backward` and `optimizer.step` in the modes whose backward pass adds only the worker's own gradient."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any, ClassVar

from torch import Tensor
from torch.optim import Optimizer

from nnlo import combinations as terms
from nnlo.combinations import refuse
from nnlo.loop.data.iterators import LossBatches
from nnlo.loop.handover import MicroStep, Stage
from nnlo.loop.objects import list_parameters
from nnlo.loop.rendezvous import FOLLOW
from nnlo.loop.roles.engine import Activity
from nnlo.loop.roles.setup import GuidedRoles, LocalRoles, LoopRoles, SendingRoles
from nnlo.loop.state import Gradients
from nnlo.loop.stepping.base import Differentiate, Stepping
from nnlo.torch_compat import mark_stepped


class LocalStepping(Stepping):
    """Steps for modes such as `local` and `easgd`: the script's optimizer steps, and weights are exchanged later."""

    roles: ClassVar[type[LoopRoles]] = LocalRoles

    def begin_training(self) -> None:
        if not self.state.objects.optimizers:
            refuse(terms.NO_OPTIMIZER, mode=self._mode)
        super().begin_training()

    def use_centre(self) -> AbstractContextManager[object]:
        progress = self._progress
        if self.handover.stage is Stage.TRAINING and self._driver.engine.activity is Activity.TRAINING:
            self._collectives.check_call("calls run.centre()")
            is_within_pass = not progress.policy.counts_steps and self._collectives.fetcher.find_training()
            progress.rendezvous.meet("calls run.centre()" if is_within_pass else FOLLOW)
        progress.centred_at = progress.place
        follower = self._driver.roles.follower if self.handover.is_training else None
        return follower.use_centre() if follower else nullcontext()

    def _add_gradient(
        self, loss: Tensor, batches: LossBatches, keywords: dict[str, Any], differentiate: Differentiate
    ) -> MicroStep | None:
        if batches.weight and not self._progress.is_halted:  # before the role can change the weights
            self.call_backward(differentiate, **keywords)
        micro_step = self._enter_micro_step(batches)
        self.state.gradients = Gradients.REDUCED
        return micro_step

    def _take_step(self, optimizer: Optimizer, step: partial[Any], closure: Any) -> Any:
        self._check_parameters(optimizer)
        return super()._take_step(optimizer, step, closure)

    def _check_parameters(self, optimizer: Optimizer) -> None:
        for parameter in list_parameters(optimizer):
            if parameter.grad is not None and parameter not in self.trainable:
                refuse(terms.LATE_PARAMETERS, mode=self._mode)


class GuidedStepping(LocalStepping):
    """Steps for modes such as `dsgt`: `optimizer.step()` only hands the gradient to the algorithm, which steps."""

    roles: ClassVar[type[LoopRoles]] = GuidedRoles
    most_steps = 1

    def adopt(self, optimizer: Optimizer) -> None:
        if self.state.objects.optimizers:
            refuse(terms.SEVERAL_OPTIMIZERS, mode=self._mode)
        super().adopt(optimizer)

    def _take_step(self, optimizer: Any, step: partial[Any], closure: Any) -> None:
        if closure is not None:
            refuse(terms.STEP_CLOSURE, mode=self._mode)
        if self.handover.micro_step is None:
            refuse(terms.EXTRA_STEP, mode=self._mode)
        self._check_parameters(optimizer)
        if getattr(optimizer, "found_inf", False):  # a GradScaler leaves this and the scale to a fused optimizer
            return
        if (scale := getattr(optimizer, "grad_scale", None)) is not None:
            optimizer.grad_scale = None
            for parameter in list_parameters(optimizer):
                if parameter.grad is not None:
                    parameter.grad.div_(scale)
        mark_stepped(optimizer)
        self._end_step(optimizer)


class SentStepping(GuidedStepping):
    """Steps for modes such as `downpour`: the gradient is sent, and a copy of the optimizer steps at the receiver."""

    roles = SendingRoles
    _has_loaded_state = False  # whether the script has loaded a state that the optimizer's copy lacks
    _has_loaded_weights = False

    def adopt(self, optimizer: Optimizer) -> None:
        super().adopt(optimizer)
        self._wrap_method(optimizer, "load_state_dict", self._load_absent_state)
        self._wrap_method(optimizer, "state_dict", self._save_absent_state)

    def _save_absent_state(self, _: Optimizer, original: Callable[[], Any]) -> Any:
        if self.handover.stage is not Stage.SETUP and not self.state.objects.is_internal:
            self._progress.warnings.warn(
                "optimizer.state_dict() has no state of this training, since a copy takes the steps in "
                f"mode='{self._mode}': to resume with it, give nnlo.init() checkpoint= and restore=",
                everywhere=True,
            )
        return original()

    def _load_absent_state(self, _: Optimizer, original: Callable[[Any], None], state: Any) -> None:
        if not self.state.objects.is_internal and state.get("state", state):  # a wrapper may have other keys
            self._has_loaded_state = self._driver.has_remote_server or self.handover.stage is not Stage.SETUP
        original(state)

    def note_prepare(self) -> None:
        self._has_loaded_state = False

    def note_loaded_weights(self) -> None:
        self._has_loaded_weights = True

    def use_centre(self) -> AbstractContextManager[object]:
        return nullcontext()

    def _take_step(self, optimizer: Any, step: partial[Any], closure: Any) -> None:
        if self._has_loaded_weights:
            refuse(terms.LATE_LOAD, mode=self._mode)
        if self._has_loaded_state:
            self._progress.warnings.warn(
                f"optimizer.load_state_dict() does not reach the copy that takes the steps in mode='{self._mode}': "
                "load the state before run.prepare(), or give nnlo.init() checkpoint= and restore="
            )
        super()._take_step(optimizer, step, closure)
        self._collectives.warnings.note_sent_step()
