# A few bits for each gradient: binned votes by bits, decay of the bounds and workers, beside signSGD and SGD.
#
#   ExperimentDriver examples/experiments/votes.yaml --virtual
#   mpirun -np 5 ExperimentDriver examples/experiments/votes.yaml

experiment:
  workers: [2, 4]
  data: digits   # or mnist, where GetData mnist has made it
  model: conv1
  seed: [1, 2, 3]
  batch: 16
  epochs: 7
  evaluate_on: train

runs:
  - name: SGD
    mode: allreduce
    optimizer: sgd
    lr: 0.1
  - name: signSGD
    mode: sign
    lr: 1e-3
  - name: votes bits=3
    mode: vote
    num_bits: 3
    decay_min: [0.3, 0.7]
    decay_max: 0.7
    lr: 5e-4
    count_usages: true
  - name: votes bits=5
    mode: vote
    num_bits: 5
    decay_min: [0.3, 0.7]
    decay_max: 0.7
    lr: 1.25e-4
    count_usages: true
