"""The backward pass and the optimizer's step of a user's own loop, in each mode, and the mistakes that they notice."""

from __future__ import annotations

import functools
import itertools
import types
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from nnlo.errors import OptionsError
from nnlo.logs import LOG
from nnlo.loop.driver import RoleDriver
from nnlo.optim.loop import read_rate
from nnlo.tensors.named import as_real
from nnlo.torch_compat import mark_stepped
from nnlo.training.loop.handover import Loop, Stage, Stepping


class Steps:
    """Wraps `step` of the prepared optimizers, until `close`.

    Args:
        loop: This worker's loop.
        driver: Resumes its role.
        mode: The name of the mode, for messages.
        mean: `Run.mean`.

    Attributes:
        syncs: False within `Run.no_sync`.
        lags: Whether the loop fetches the next batch between its forward and its backward pass.
        has_gathered: Whether backward passes may lead through `Run.gather` or a `SyncBatchNorm`.
        watches_weights: Whether to look, after the next step, for changes to the weights that would be lost.
        trainable: The parameters of the optimizers that were trainable when these were prepared.
    """

    def __init__(self, loop: Loop, driver: RoleDriver, mode: str, mean: Callable[[Any, float], Any]) -> None:
        self._loop = loop
        self._driver = driver
        self._mode = mode
        self._mean = mean
        self._hooks = ExitStack()
        self._hooks.enter_context(register_optimizer_step_pre_hook(self._refuse_unprepared))
        self._frozen: list[Tensor] = []
        self._sizes: dict[Optimizer, int] = {}
        self._is_in_backward = False
        self._is_in_step = False
        self._has_foreign_gradients = False
        self._has_unsynced_gradients = False
        self.syncs = True
        self.lags = False
        self._samples = (0, 0)  # of the current batch, and of the one before
        self.has_gathered = False
        self.watches_weights = False
        self._sums_after_step: list[list[float]] | None = None
        self.trainable: list[Tensor] = []

    def adopt(self, optimizer: Optimizer) -> None:
        """Take over an optimizer's `step`. Raises OptionsError if the mode has room for only one, and has that."""
        if self._sizes and self._loop.stepping.resumes_role:
            raise OptionsError(
                f"--mode {self._mode} works with one optimizer: join them as parameter groups, or choose allreduce, "
                "local or easgd"
            )
        parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
        self._sizes[optimizer] = len(parameters)
        for parameter in parameters:
            if parameter.requires_grad:
                self.trainable.append(parameter)
                self._hooks.enter_context(parameter.register_post_accumulate_grad_hook(self._note_gradient))
            else:
                self._frozen.append(parameter)
        original = optimizer.step

        @functools.wraps(original)
        def step(_: Optimizer, *args: Any, **kwargs: Any) -> Any:
            return self._step(optimizer, original, *args, **kwargs)

        self.replace_method(optimizer, "step", types.MethodType(step, optimizer))  # a later scheduler expects a method
        self._loop.step_optimizer = original

    def replace_method(self, owner: object, name: str, method: Callable[..., Any]) -> None:
        """Give an object another method, until `close`."""
        attributes = vars(owner)
        if name in attributes:
            self._hooks.callback(attributes.__setitem__, name, attributes[name])
        else:
            self._hooks.callback(attributes.pop, name)
        attributes[name] = method

    def close(self) -> None:
        """Remove all hooks, and give the optimizers their own `step` back."""
        self._hooks.close()

    # The backward pass.

    def begin_body(self) -> None:
        """The loop gets a batch."""
        self._samples = (self._loop.turn.samples, self._samples[0])

    def end_pass(self) -> None:
        """Average what has accumulated within `no_sync`, for a step that may follow the epoch's last batch."""
        if not self._has_unsynced_gradients or self._loop.stage is not Stage.EPOCH_END:
            return
        self._has_unsynced_gradients = False
        shares = self._mean(torch.tensor([float(parameter.grad is not None) for parameter in self.trainable]), 1)
        for parameter in itertools.compress(self.trainable, shares.tolist()):
            own = torch.zeros_like(parameter) if parameter.grad is None else parameter.grad.to_dense()
            as_real(own).copy_(self._mean(as_real(own), 1))
            parameter.grad = own

    def _note_gradient(self, parameter: Tensor) -> None:
        if not self._is_in_backward:
            self._has_foreign_gradients = True

    def backward(self, loss: Tensor, samples: float | None, keywords: dict[str, Any]) -> None:
        """See `Run.backward`; the loop has a batch."""
        loop = self._loop
        turn = loop.turn
        batch_samples = self._samples[self.lags]
        weight = float(batch_samples if samples is None or not batch_samples else samples)
        if not weight >= 0:
            raise OptionsError(f"run.backward(): samples must be 0 or more, not {samples}")
        self._is_in_backward = True
        try:
            if loop.stepping is Stepping.AVERAGED and loop.collectives.changes_gradients:
                self._average_backward(loss, weight, keywords)
            elif weight:
                loss.backward(**keywords)  # type: ignore[no-untyped-call]
        finally:
            self._is_in_backward = False
        self._has_foreign_gradients = False
        loop.has_pending_gradients = True
        if turn.loss is None:
            turn.loss = self._unscale(loss.detach())
            turn.weight = weight
        elif not self._is_in_step:  # a closure computes the same loss again
            turn.loss = turn.loss + self._unscale(loss.detach())

    def _average_backward(self, loss: Tensor, weight: float, keywords: dict[str, Any]) -> None:
        """Gradients that are mixed before they are averaged, over batches or workers, have to be weighted first."""
        collectives = self._loop.collectives
        if self.syncs and not (self._has_unsynced_gradients or self.has_gathered):
            if weight:
                loss.backward(**keywords)  # type: ignore[no-untyped-call]
            self._driver.ask(functools.partial(collectives.average, weight))
            return
        factor = self._driver.ask(functools.partial(collectives.weigh, weight))
        if self.has_gathered and not weight and not loss.isfinite().all():
            _stop_nan(loss)
        if weight or self.has_gathered:
            with torch.autograd.set_multithreading_enabled(not self.has_gathered):  # MPI stays on this thread
                loss.backward(torch.full_like(loss, factor), **keywords)  # type: ignore[no-untyped-call]
        self._has_unsynced_gradients = not self.syncs
        if self.syncs:
            self._driver.ask(functools.partial(collectives.average, 1.0))

    def _unscale(self, loss: Tensor) -> Tensor:
        for scaler in self._loop.objects.others:
            if isinstance(scaler, torch.amp.GradScaler):
                return loss / scaler.get_scale()
        return loss

    # The step.

    def _step(self, optimizer: Optimizer, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        loop = self._loop
        if self._is_in_step or loop.stage is Stage.DONE:
            return original(*args, **kwargs)
        closure = args[0] if args else kwargs.get("closure")
        self._check_step(optimizer, has_closure=closure is not None)
        if closure is not None and loop.stepping is Stepping.AVERAGED:
            args = ()
            kwargs["closure"] = lambda: self._mean(closure(), loop.turn.weight)
        if loop.logs_steps and optimizer is loop.objects.optimizers[0]:
            loop.rate = read_rate(optimizer)
        result = None
        self._is_in_step = True
        try:
            if loop.stepping.resumes_role:
                loop.turn.has_stepped = True
                loop.has_pending_gradients = False
                mark_stepped(optimizer)
                self._driver.resume()
                self._sums_after_step = self.sum_weights() if self.watches_weights else None
            elif not (loop.stage is Stage.BATCH and loop.turn.is_void):
                result = original(*args, **kwargs)
        finally:
            self._is_in_step = False
        loop.has_pending_gradients = False
        return result

    def sum_weights(self) -> list[list[float]]:
        """The sum and the sum of the magnitudes of each trainable parameter."""
        weights = (as_real(parameter.detach()).float() for parameter in self.trainable)
        return torch.stack([torch.stack([part.sum(), part.abs().sum()]) for part in weights]).nan_to_num().tolist()

    def end_body(self) -> None:
        """Warn if the loop has changed weights after its first step, where they are those of a server."""
        if self._sums_after_step is not None and self._sums_after_step != self.sum_weights():
            LOG.warning(
                "the loop changes weights after optimizer.step(), which --mode %s loses: choose allreduce, local "
                "or easgd",
                self._mode,
            )
        self.watches_weights &= self._sums_after_step is None
        self._sums_after_step = None

    def _check_step(self, optimizer: Optimizer, has_closure: bool) -> None:
        """Raises OptionsError if this step would train other than the script means it to."""
        loop = self._loop
        fault = None
        if self._has_foreign_gradients and not has_closure:
            fault = "the loop calls loss.backward() itself: call run.backward(loss) instead"
        elif self._has_unsynced_gradients:
            fault = "its gradients are not averaged yet: call the last run.backward() before it outside run.no_sync()"
        elif loop.stepping.resumes_role and has_closure:
            fault = f"--mode {self._mode} takes no closure: choose allreduce, local or easgd"
        elif loop.stepping.resumes_role and (loop.stage is not Stage.BATCH or loop.turn.loss is None):
            fault = f"--mode {self._mode} takes at most one step for a batch, after run.backward(): choose allreduce"
        elif sum(len(group["params"]) for group in optimizer.param_groups) != self._sizes[optimizer]:
            fault = "parameters were added: give the optimizer all before run.prepare(), and freeze some after that"
        elif any(parameter.grad is not None for parameter in self._frozen):
            fault = "a parameter was frozen at run.prepare(), and is not exchanged: freeze it only after that call"
        if fault:
            raise OptionsError(f"optimizer.step(): {fault}")

    def _refuse_unprepared(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        if optimizer in self._sizes or self._is_in_step or self._driver.is_running or self._loop.stage is Stage.DONE:
            return
        prepared = set(torch.nn.ModuleList(self._loop.objects.modules).parameters())
        if any(parameter in prepared for group in optimizer.param_groups for parameter in group["params"]):
            raise OptionsError(
                f"a {type(optimizer).__name__} steps a prepared model, but was not prepared itself: give it to "
                "run.prepare() too"
            )


def list_nodes(loss: Tensor) -> set[Any]:
    """The operations in the graph of `loss`."""
    waiting: list[Any] = [loss.grad_fn]
    nodes = set()
    while waiting:
        node = waiting.pop()
        if node is not None and node not in nodes and not hasattr(node, "variable"):
            nodes.add(node)
            waiting += [earlier for earlier, _ in node.next_functions]
    return nodes


def _stop_nan(loss: Tensor) -> None:
    """Make zeros of NaN in the backward pass of a mean over nothing, which has to run for the other workers' sake."""
    for node in list_nodes(loss):
        node.register_hook(lambda parts, _: tuple(None if part is None else part.nan_to_num() for part in parts))
