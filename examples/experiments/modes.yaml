# Most modes side by side, with the same samples, the same first weights and four workers.
#
#   ExperimentDriver examples/experiments/modes.yaml --virtual
#   mpirun -np 5 ExperimentDriver examples/experiments/modes.yaml

experiment:
  workers: 4
  data: digits   # or mnist, where GetData mnist has made it
  model: conv1
  seed: 1
  batch: 16
  epochs: 20
  solo: true

runs:
  - {name: downpour, mode: downpour, lr: 2e-3}
  - {name: downpour synchronous, mode: downpour, synchronous: true, lr: 4e-3}
  - {name: easgd, mode: easgd, elastic_lr: 0.1, elastic_momentum: 0.9, sync_every: 4}
  - {name: gem, mode: gem, gem_lr: 0.02}
  - {name: sign, mode: sign, lr: 1e-3}
  - {name: vote, mode: vote, lr: 5e-4}
  - {name: allreduce, mode: allreduce, lr: 4e-3}
  - {name: local, mode: local, worker_optimizer: adamw, worker_optimizer_params: lr=2e-3, sync_every: 4}
  - {name: dsgd, mode: dsgd, lr: 0.2}
  - {name: dsgt, mode: dsgt, lr: 0.2}
  - {name: dinno, mode: dinno, lr: 2e-3}
  - {name: choco, mode: choco, lr: 0.2, compress: sign, choco_gamma: 0.4}
