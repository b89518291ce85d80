"""Runs a step on micro-batches, with the result of the whole batch. Only a run with `micro_batch` imports this.

With `micro_batch`, a `MicroBatchPass` (`model/micro_batches/passes.py`) runs the step on one micro-batch at a time, and
takes over its calls of `nnlo.gather`. A `ModelState` undoes what each run changes in the model. An `Accumulation`
(`model/micro_batches/accumulation.py`) weights the backward passes, in `fit` and in loops alike. Each of the two has a
`Learner`, which records results and holds the gradient: `MicroBatchStep` and `LoopLearner`.
A `BatchCutter` (`loop/data/cutting.py`) cuts what a loop passes. Validation and the set-up's trials merge a pass's
results (`model/micro_batches/merged.py`).
"""
