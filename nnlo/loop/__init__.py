"""`nnlo.init` and `Run`: distributed training, in any mode, for a script with a custom training loop.

The roles know nothing of the script's data or epochs. They get micro-steps, or are told to idle. Once all workers idle,
they are at a sync point, where rank 0 waits for the scripts instead of validating.

`nnlo.init` opens the world and assigns the devices (`loop/driver.py`). `run.prepare` broadcasts the first worker's
weights, and a rank that only serves stays in that call (`loop/preparation.py`). `run.epochs` and `run.steps` run the
set-up and load a checkpoint (`loop/progress.py`). In each collective, the workers compare their calls, so that none
waits in vain. A micro-step is aborted if a worker is lost or leaves its loop.

Each iterator over a prepared loader has a `BatchQueue` (`loop/data/queue.py`, which states the rule). The weights of
losses, `run.samples`, the history's counts and the position of a checkpoint all come from that queue. Warnings live in
`loop/diagnostics/`.

A `Stepping` holds what differs between modes: `AveragedStepping` for `allreduce`, `SplitStepping` for split batches,
`LocalStepping` if the worker's optimizer steps, `GuidedStepping` if the algorithm has it step, and `SentStepping` if
the gradient is sent. The `EpochPolicy` is a `PlainLoop` for a range, an `EpochLoop` for `run.epochs`, or a `StepLoop`
for `run.steps`. These are the states of a run:

    Stage             SETUP -(start)-> TRAINING -(all workers idle)-> SYNC_POINT -(last epoch)-> DONE
                                           ^-----(the scripts train on)-----'

    IteratorState     OPEN -(no batch left)-> EXHAUSTED -(backward, with an empty queue)-> REPEATED
                        '---(break)---------> CLOSED

    Use               READING, or RESUMING from a checkpoint -(backward)-> TRAINING

    Gradients         CLEAN -(backward in no_sync)-> LOCAL -(backward)-> REDUCED -(step)-> CLEAN
                        '---(backward)--------------------------------------^

    CheckpointStatus  NONE -(falls due)-> WANTED -(the scripts could resume)-> SAVING -> NONE

`nnlo.evaluate` and `nnlo.predict` see an `OpenLoop` (`open_loop.py`), by which `validation/calls.py`
chooses their ranks.

The set-up and the roles ask the loop's `TrainingKind` (`loop/roles/setup.py`). In `allreduce`, messages carry no
weights, and the parameters stay torch's own tensors.

A script can resume only from some places, which `EpochPasses` (`loop/data/passes.py`) knows within an epoch. So a
checkpoint that falls due elsewhere is discarded, and only tells all workers, in the same round, to idle at the next
such place.

A loop has two states of the global random generators, which `loop/generators.py` swaps: the worker's while it holds a
part, and else the script's. `same_random` (`model/global_batch/same_random.py`) seeds them by the step, in `fit` and in
loops.
"""
