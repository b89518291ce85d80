# Adam, SGD and L-BFGS train LeNet, alone and on four workers; the plots compare them by time, epochs and evaluations.
#
#   ExperimentDriver examples/experiments/optimizers.yaml --virtual
#   mpirun -np 5 ExperimentDriver examples/experiments/optimizers.yaml
#
# A batch is one worker's, so four workers with batches of 16 take steps of the same size as one with batches of 64.
# L-BFGS takes one step an epoch, on all samples, with five iterations and a line search.

experiment:
  data: digits   # or imagenet32, after GetData imagenet32 --source FOLDER: LeNet takes its sizes from the files
  model: lenet
  seed: 1
  epochs: 12
  mode: allreduce

runs:
  - {name: Adam alone, optimizer: adam, lr: 1e-3, workers: 1, batch: 64}
  - {name: Adam on four, optimizer: adam, lr: 1e-3, workers: 4, batch: 16}
  - {name: SGD alone, optimizer: sgd, lr: 0.1, workers: 1, batch: 64}
  - {name: SGD on four, optimizer: sgd, lr: 0.1, workers: 4, batch: 16}
  - name: L-BFGS alone
    optimizer: lbfgs
    optimizer_params: {line_search_fn: strong_wolfe, max_iter: 5}
    workers: 1
    batch: all
  - name: L-BFGS on four
    optimizer: lbfgs
    optimizer_params: {line_search_fn: strong_wolfe, max_iter: 5}
    workers: 4
    batch: all
