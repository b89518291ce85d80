# Four robots drive through a generated building, and learn one map from their lidar scans. Each learns from its latest
# scans alone, and exchanges weights only with those in radio range.
#
#   ExperimentDriver examples/experiments/lidar.yaml --virtual
#   mpirun -np 5 ExperimentDriver examples/experiments/lidar.yaml

experiment:
  lidar:
    robots: 4
    rooms: 6
    scans: 200     # on each robot's tour, with 200 samples each
    window: 20
  radio_range: 80  # pixels; the plan has 160 by 120
  model_params: {shape: [2, 128, 32, 32, 1], scale: 1.0}
  batch: 500
  val_batch: 5000
  rounds: 400
  evaluate_every: 20 rounds
  show: [val_loss, consensus]
  solo: {epochs: 25}   # as many samples as DiNNO takes

runs:
  - name: DiNNO
    mode: dinno
    rho: 0.01
    primal_steps: 5
    optimizer: adam
    lr: 0.005
    schedule: log
    schedule_params: {end: 0.1}
