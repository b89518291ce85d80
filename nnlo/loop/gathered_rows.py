"""The rows of all workers within a forward pass, and their gradients: `Run.gather`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor


class GatheredRows(torch.autograd.Function):
    """The rows of all workers as a function of this one's: each gets the sum of all gradients for its own rows."""

    @staticmethod
    def forward(ctx: Any, own: Tensor, parts: list[Tensor], index: int, counts: list[bool], add_up: Any) -> Tensor:
        """Join `parts`, of which number `index` is `own`. Only those that `counts` marks are seen by all workers."""
        ctx.sizes = [len(part) for part in parts]
        ctx.index = index
        ctx.counts = counts
        ctx.add_up = add_up
        return join_rows(parts, index, counts).to(own.device)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor | None, ...]:
        add_up: Callable[[Tensor], None] = ctx.add_up
        sizes = [size * counts for size, counts in zip(ctx.sizes, ctx.counts, strict=True)]
        if ctx.counts[ctx.index]:
            total = gradient.clone(memory_format=torch.contiguous_format)
            add_up(total.view(-1))
            return torch.split(total, sizes)[ctx.index], None, None, None, None
        add_up(gradient.new_zeros(sum(sizes), *gradient.shape[1:]).view(-1))
        return gradient.new_zeros(ctx.sizes[ctx.index], *gradient.shape[1:]), None, None, None, None


def join_rows(parts: list[Tensor], index: int, counts: list[bool]) -> Tensor:
    """The rows of the workers whose batch counts. One with a padding batch gets all, since its loop expects its own."""
    if counts[index]:
        parts = [part for part, is_counted in zip(parts, counts, strict=True) if is_counted]
    return torch.cat(parts)


def interleave_samples(rows: Tensor, lengths: list[int], samples: list[int]) -> Tensor:
    """Put joined rows into the order of a `DistributedSampler`, if each of the workers' samples has equally many."""
    each = len(rows) // max(1, sum(samples))
    if not each or lengths != [each * count for count in samples]:
        return rows
    return rows[torch.cat([torch.arange(length) // each for length in lengths]).argsort(stable=True)]


def stop_nan(loss: Tensor) -> None:
    """Make zeros of NaN in the backward pass of a mean over nothing, which has to run for the other workers' sake."""
    waiting: list[Any] = [loss.grad_fn]
    seen = set()
    while waiting:
        node = waiting.pop()
        if node is not None and node not in seen and not hasattr(node, "variable"):
            seen.add(node)
            waiting += [earlier for earlier, _ in node.next_functions]
            node.register_hook(lambda parts, _: tuple(None if part is None else part.nan_to_num() for part in parts))
