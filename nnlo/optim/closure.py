"""Optimizers that evaluate the loss and its gradient several times in a step, such as L-BFGS and SAM."""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import Tensor

from nnlo.errors import OptionsError, describe_with_location
from nnlo.optim.module_optimizer import ModuleOptimizer


class ClosureOptimizer(ModuleOptimizer):
    """An optimizer whose `step` is given a closure."""

    def minimize(self, vector: Tensor, gradient: Tensor, loss: float, evaluate: Callable[[], float]) -> None:
        """Take a step.

        Some optimizers expect a gradient before they call the closure, and others call it first. So the first
        evaluation is done in advance, and answers the first call unless the weights have moved by then.

        Args:
            vector: the weights, shape (n,), which are changed in place.
            gradient: their gradient, shape (n,).
            loss: their loss.
            evaluate: writes the gradient at `vector` to `gradient`, and returns the loss.
        """
        start: Tensor | None = vector.clone()

        def closure() -> Tensor:
            nonlocal start, loss
            own = vector.clone()  # the optimizer may have put this memory aside, and given the parameters another
            self._write_back(vector)
            if start is None or not torch.equal(start, vector):
                self._swap_borrowed()
                try:
                    loss = evaluate()
                finally:
                    self._swap_borrowed()
                self.evaluations += 1
            start = None
            vector.copy_(own)
            self._set_gradients(gradient.clone())
            return torch.tensor(loss, dtype=vector.dtype, device="cpu")

        self.evaluations += 1
        self._step_with(lambda: self.optimizer.step(closure), vector, gradient.clone())  # type: ignore[arg-type]

    def step(self, vector: Tensor, gradient: Tensor) -> None:
        """Does nothing: `minimize` has changed the weights already."""

    def check_step(self) -> None:
        """Take a trial step on half the squared norm of the weights. Raises OptionsError if it fails."""
        vector = self._copy_weights()
        gradient = torch.empty_like(vector)

        def evaluate() -> float:
            return float(gradient.copy_(vector).square().sum()) / 2

        try:
            self.minimize(vector, gradient, evaluate(), evaluate)
        except Exception as error:
            raise OptionsError(
                f"optimizer '{self._name}' cannot step ({describe_with_location(error)}): correct its settings, or "
                "choose one whose step() takes dense gradients"
            ) from error
