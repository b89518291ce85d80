"""Goes through some data with a model, on one rank or on several, for its loss and its metrics.

The package is given a model, data, a loss, metrics and the ranks, and knows nothing of a training. A `Scorer` moves and
seeds one rank's batches, and a `SharedEvaluation` deals them to several ranks. `nnlo.evaluate`, `--evaluate`,
`--test-data` and `MPIManager.evaluate` use them, as does a validation on rank 0 alone or with waiting helpers.

The sums are kept by the class `Evaluation` in `model/step.py`. Other passes use that class without this package: the
pieces of a validation that workers take over (`validation/dispatcher.py`), the validator's trial,
`--worker-accuracy`, loss landscapes, and the results of DiNNO's experiments.
"""
