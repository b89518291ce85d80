"""The collective and gossip patterns: workers exchange among themselves, and rank 0 coordinates.

A `BucketQueue` (`roles/compute/buckets.py`) starts buckets of the gradient during the backward pass, dense or as
16 bits, for `fit` and custom loops alike. Buckets use the first of the workers' `duplicates`, so they need no order
against the step's gathers and BatchNorm's sums. The means of 16-bit buckets use the second (`EarlyMeans`). Meanwhile a
`ProgressThread` (`comm/mpi/progress.py`) polls MPI. It is paused whenever the pass uses the transport, and runs
only at MPI's thread level `multiple`. `comm/sum_sizes.py` has the sizes of buckets, and chooses between the ring and
MPI's own sum. A ring's `Pipeline` keeps a few pieces open. After an error, these are cancelled, while MPI's own
collectives are completed (`comm/mpi/recovery.py`).

A manual step, or an optimizer with a closure, averages within the step (`roles/peers/in_step.py`), and runs in a
`StepThread` for that. A parameter that got no gradient has -0.0 in all its elements (`tensors/missing.py`). Sums
preserve that mark, and `FlatOptimizer` skips the parameter.

A peer is a worker without a master. A report has the statistics of a window of rounds, and a full report also has the
weights, unless rank 0 and the first worker share these as `CommonWeights`.
"""
