experiment:
  workers: 3
  model: linear.py
  train_data: train.list
  val_data: val.list
  loss: mse
  optimizer: sgd
  batch: 8
  epochs: 2
  seed: 7
  show: [val_loss]

runs:
  - name: asynchronous
    lr: [0.01, 0.02]
  - name: gossip
    mode: dsgd
    lr: 0.02
  - name: unfinished
    mode: allreduce
    lr: 0.02
