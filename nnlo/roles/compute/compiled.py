"""The gradient of a step that runs through `torch.compile` (--compile).

A micro-batch that is shorter than the others runs uncompiled, so that torch compiles only one graph.
"""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, cast

import torch
from torch import Tensor, nn

from nnlo.errors import OptionsError, TrainingError, describe_error
from nnlo.model import BatchGradient, Loss, Metric
from nnlo.model.batch_step import StepResult
from nnlo.roles.context import RankContext
from nnlo.torch_compat import is_compiler_error
from nnlo.training.plan.job_plan import JobPlan


def require_compiler(module: nn.Module) -> None:
    """Raises OptionsError if nothing can compile `module`, which a worker has on its device."""
    compiler = os.environ.get("CXX", "clang++" if sys.platform == "darwin" else "g++")  # as torch chooses it
    if next(module.parameters()).is_cpu and shutil.which(compiler) is None:
        raise OptionsError(f"--compile needs a C++ compiler, and there is no '{compiler}': install one, or set CXX")


class CompiledGradient(BatchGradient):
    """Compiles the user's step, or else the model; the module itself stays as it is, with its names.

    The shorter last batch of an epoch runs uncompiled. torch would compile again for it, and from then on use those
    slower kernels, for any size, for all batches.
    """

    def __init__(
        self,
        job: JobPlan,
        context: RankContext,
        gradient: Tensor,
        loss: Loss,
        metrics: Sequence[Metric],
        accumulation: Any = None,
    ) -> None:
        super().__init__(context.module, context.layout, gradient, loss, metrics, job.amp, accumulation)
        torch.compiler.reset()  # torch compiles a function only a few times, and a search trains many models
        module = self.step.module
        self._plain = (module, loss)
        if loss.step.reads_divisor and loss.step.counts_terms:  # else the labels of the batch tell the divisor
            loss = loss.with_step(replace(loss.step, hides_graph=True))
        if function := loss.step.training:
            self._compiled = (module, loss.with_step(replace(loss.step, training=torch.compile(function))))
        else:
            self._compiled = (cast(nn.Module, torch.compile(module)), loss)
        sharers = 1 if job.splits_batches else job.topology.workers
        full_size = min(job.data.batch_size, context.train_data.samples // sharers)
        if job.data.makes_batches or job.config.ranks.has_automatic_shares or job.config.sample_sizes:
            self._least_samples = 0
        elif cut := context.train_data.cut:
            rows = cut.rows(0, 0, full_size)
            self._least_samples = rows.stop - rows.start
        else:
            self._least_samples = full_size
        if accumulation and loss.step.micro_batching:
            self._least_samples = min(self._least_samples, loss.step.micro_batching.most)
            accumulation.around = self._compiling

    def start(self, x: Any, y: Any, samples: int | None = None) -> StepResult:
        with self._compiling(samples):
            return super().start(x, y, samples)

    def __call__(self, x: Any, y: Any, sums: Tensor, samples: int | None = None) -> Tensor:
        with self._compiling(samples):
            return super().__call__(x, y, sums, samples)

    @contextmanager
    def _compiling(self, samples: int | None) -> Iterator[None]:
        is_short = samples is not None and samples < self._least_samples
        self.step.module, self.step.loss = self._plain if is_short else self._compiled
        try:
            yield
        except Exception as error:
            if not is_compiler_error(error):
                raise
            reason = describe_error(getattr(error, "inner_exception", error))
            raise TrainingError(f"--compile: torch cannot compile the step ({reason}): drop --compile") from error
