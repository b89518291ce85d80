# FedAvg, synchronous SGD and gossip on six workers, each of which has mostly a few digits.
#
#   ExperimentDriver examples/experiments/federated.yaml --virtual
#   mpirun -np 7 ExperimentDriver examples/experiments/federated.yaml
#
# With cycle_data, a worker begins its shard again when it runs out, as it always does on a graph.
# So every worker takes the same number of batches in all three runs, however small its shard is.

experiment:
  workers: 6
  data: digits
  model: mlp
  seed: [1, 2, 3]
  data_split: dirichlet:alpha=0.1
  batch: 16
  epochs: 10

runs:
  - {name: FedAvg, mode: local, cycle_data: true, sync_every: 5, worker_optimizer_params: lr=0.2}
  - {name: synchronous SGD, mode: allreduce, cycle_data: true, optimizer: sgd, lr: 0.2}
  - {name: gossip on a cycle, mode: dsgd, graph: cycle, lr: 0.2}
