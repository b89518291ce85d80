"""Validation scores a model's weights during a training, and evaluation scores them outside a training.

Both compute the loss and the metrics of one process, on one rank or on several. The modules lie in several layers of
nnlo, which `tests/unit/test_layers.py` lists, so this file imports nothing.

Which samples are scored: `data` plans their batches, and `trained_rows` keeps samples that were trained on out of them.
How a batch counts: `sums` finds the scores that are sums over its samples, and not means.

A pass over the data, which knows nothing of a training: a `scorer.Scorer` scores one rank's batches. `rounds` deals the
batches to several ranks, and `messages` has the form in which batches and scores travel.

A validation during a training:

1. At a sync point, rank 0's coordinator calls `scheduler.ValidationScheduler.run_sync_point`.
2. `model` holds the weights to validate, and `worker_state` fetches the state that only the first worker has.
3. `ranks` chooses the ranks that take part, by the rules in `sharing`.
4. `validator.Validator` makes the passes on rank 0. The workers of a collective may all help (`collective`).
   Otherwise, `dispatcher` may hand pieces to waiting workers, each of which runs an `assistant`.
5. The scheduler adds the scores to the history, and calls the callbacks.

An evaluation (`nnlo.evaluate`, `--evaluate`, `--test-data` and `MPIManager.evaluate`):

1. For a call from Python, `calls` chooses the ranks, and checks that they have passed the same data.
2. `evaluate.Evaluator` sets up the devices, the model, the data and the class weights.
3. `scoring.RankScoring` adapts the step to the model, and makes the pass.

The class `Evaluation` in `model/step/` keeps the sums. Some passes use that class without a `Scorer`: the pieces of
`dispatcher`, the validator's trial, `--worker-accuracy`, loss landscapes, and the results of DiNNO's experiments.
"""
