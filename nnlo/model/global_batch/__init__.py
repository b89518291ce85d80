"""Lets a loss, or other code in a step, see the global batch: all workers' samples, of the effective batch size.

In `fit`, the `GradientEngine` awaits `StepCalls.gather` between the forward pass and a gathered loss. For `nnlo.gather`
and BatchNorm (`model/sync_norm/`, `keras/norms.py`), a `PausingEngine` runs the step in a thread, which waits for each
of the `StepCalls`. On CPUs, the round's statistics are the last call. With split batches, a
`RetryingEngine` computes a batch whole if the workers' calls of BatchNorm differ. Custom loops use `loop/gather/`.

A loss that is a sum of means needs no gather: `terms/` lets each of its terms count by its own divisor.

Layers see the other workers only as a `StepGroup`. In `fit`, a worker without samples adds zeros to the others' calls;
in a custom loop, it runs a padding batch. There, `HeldPart` (`loop/gather/held_part.py`) tells gathers and layers
whether the script works on a part, and whether that is padding. While a worker holds both kinds of batch, a
`PaddingTracker` follows their tensors. `run.gather` (`loop/gather/whole_batch.py`) has the same collectives as
`nnlo.gather`.
"""
