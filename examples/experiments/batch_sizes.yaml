# Optimizers and batch sizes up to the full gradient, by one worker and by four.
#
#   ExperimentDriver examples/experiments/batch_sizes.yaml --virtual
#   mpirun -np 5 ExperimentDriver examples/experiments/batch_sizes.yaml
#
# A batch is one worker's: four workers with batches of 8 take steps of the same size as one with batches of 32, and with
# batches of 360 each step is the full gradient of all 1,437 digits.

experiment:
  data: digits   # or mnist, where GetData mnist has made it
  model: conv1
  seed: 1
  epochs: 12
  mode: allreduce

runs:
  - {name: SGD step=32, optimizer: sgd, lr: 0.1, workers: 1, batch: 32}
  - {name: SGD step=32 by four, optimizer: sgd, lr: 0.1, workers: 4, batch: 8}
  - {name: Adagrad step=32, optimizer: adagrad, lr: 0.02, workers: 1, batch: 32}
  - {name: Adagrad step=32 by four, optimizer: adagrad, lr: 0.02, workers: 4, batch: 8}
  - {name: Adam step=32, optimizer: adam, lr: 2e-3, workers: 1, batch: 32}
  - {name: Adam step=32 by four, optimizer: adam, lr: 2e-3, workers: 4, batch: 8}
  - {name: SGD step=all, optimizer: sgd, lr: 0.1, workers: 1, batch: 1437}
  - {name: SGD step=all by four, optimizer: sgd, lr: 0.1, workers: 4, batch: 360}
  - {name: Adagrad step=all, optimizer: adagrad, lr: 0.02, workers: 1, batch: 1437}
  - {name: Adagrad step=all by four, optimizer: adagrad, lr: 0.02, workers: 4, batch: 360}
  - {name: Adam step=all, optimizer: adam, lr: 2e-3, workers: 1, batch: 1437}
  - {name: Adam step=all by four, optimizer: adam, lr: 2e-3, workers: 4, batch: 360}
