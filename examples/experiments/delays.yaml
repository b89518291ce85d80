# Asynchronous SGD where workers are slow: delays, momentum and who has which samples.
#
#   ExperimentDriver examples/experiments/delays.yaml --virtual
#   mpirun -np 5 ExperimentDriver examples/experiments/delays.yaml
#
# A straggler is one worker that takes longer for each batch. Other delays: constant:mean=0.01,
# gaussian:mean=0.01,std=0.005 and exponential:mean=0.01, in seconds.

experiment:
  workers: 4
  data: digits   # or mnist, where GetData mnist has made it
  model: conv1
  seed: [1, 2, 3]
  batch: 32
  epochs: 12
  optimizer: sgd
  lr: 0.02
  data_split: [shared, label]

runs:
  - name: async
    mode: downpour
    delays: [none, "straggler:mean=0.03"]
    momentum: [0.0, 0.9]
  - name: sync
    mode: downpour
    synchronous: true
    delays: [none, "straggler:mean=0.03"]
    momentum: 0.9
