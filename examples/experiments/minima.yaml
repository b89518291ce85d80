# How do delay, momentum, step size, batch size and schedule change the sharpness of the minimum, and the gap between
# training and validation? Beside them: AdaGrad, full-batch descent and dropout.
#
#   ExperimentDriver examples/experiments/minima.yaml --virtual
#   mpirun -np 5 ExperimentDriver examples/experiments/minima.yaml
#
# Each run differs from "base" in what its name says, and has three seeds. A lower loss alone changes the Hessian, so all
# runs stop at about the same training loss: with "evaluate_on: train", val_loss is that of all training samples. The
# column "gap" is measured on the real validation data all the same.

experiment:
  data: digits
  model: mlp
  model_params: {hidden: 32}
  seed: [1, 2, 3]
  workers: 1
  mode: downpour
  optimizer: sgd
  lr: 0.1
  momentum: 0.0
  batch: 32
  epochs: 60
  evaluate_on: train
  target_metric: val_loss,<,0.1
  show: [val_loss]
  landscape:
    measure: [spectrum, trace, sharpness, scaled, slice]
    batch: 500
    lanczos_steps: 20
    probes: 20
    points: 11

runs:
  - {name: base}
  # An update of one of N asynchronous workers is N - 1 steps late.
  - {name: delay 1, workers: 2}
  - {name: delay 3 lr=0.05, workers: 4, lr: 0.05}
  # The step size is lowered so that lr / (1 - momentum) stays 0.1.
  - {name: momentum 0.9, momentum: 0.9, lr: 0.01}
  - {name: step, lr: [0.05, 0.3]}
  - {name: batch 128, batch: 128}
  - {name: falling from lr=0.3, lr: 0.3, schedule: exponential, schedule_params: {by: 0.9}}
  - {name: AdaGrad, optimizer: adagrad, lr: 0.03}
  - {name: full batch lr=0.3, batch: 1437, lr: 0.3, epochs: 250}
  - {name: dropout 0.3, model_params: {hidden: 32, dropout: 0.3}}
