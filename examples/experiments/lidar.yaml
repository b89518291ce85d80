# Four robots drive through a generated building, and learn one map from their lidar scans. Each learns from its latest
# scans alone, and exchanges weights only with those in radio range.
#
#   ExperimentDriver examples/experiments/lidar.yaml --virtual
#   mpirun -np 5 ExperimentDriver examples/experiments/lidar.yaml

experiment:
  lidar:
    robots: 4
    rooms: 6
    scans: 100      # on each robot's tour, with 100 samples each
    beams: 10
    window: 25
    validation_scans: 60
  radio_range: 125  # pixels; the plan has 160 by 120
  model_params: {shape: [2, 64, 32, 32, 1], scale: 0.01, spread: 100}
  batch: 500
  val_batch: 6000
  rounds: 250
  evaluate_every: 100   # batches; a tour is an epoch, so that its ends alone would show robots that never move
  show: [val_loss, consensus]
  solo: {rounds: 1250}   # as many steps of Adam as each robot takes in DiNNO

runs:
  - name: DiNNO
    mode: dinno
    rho: 0.002
    rho_scale: 1.018
    primal_steps: 5
    optimizer: adam
    lr: 0.02
    schedule: log
    schedule_params: {end: 0.015}
