"""The flags of each release, which keep their abbreviations when other flags are added.

A prefix is looked up among the flags of the oldest release first. Do not add a flag to a release: it would make a
prefix ambiguous that users' scripts rely on.
"""

_GENERAL = "help version config"
_TRAINING = """
    model model-params loss metrics data train-data val-data features-name labels-name batch shuffle-buffer
    train-split data-split classes preload-data cache-data copy-command check-data no-check-data epochs rounds
    validate-every early-stopping target-metric amp model-accuracy no-model-accuracy worker-accuracy
    no-worker-accuracy max-bad-updates seed mode wait transport optimizer lr learning-rate momentum weight-decay
    clip-norm clip-value optimizer-params fused no-fused schedule schedule-params warmup sync-every synchronous
    no-synchronous graph graph-p graph-attempts graph-seed graph-file graph-count pairwise no-pairwise compress
    error-feedback no-error-feedback worker-optimizer worker-optimizer-params exchange rand-zero no-rand-zero
    bucket-mib choco-gamma rho rho-scale primal-steps persistent-optimizer no-persistent-optimizer local-lr staleness
    max-staleness compress-down delay-compensation pipeline no-pipeline hogwild no-hogwild backup-workers dsgd-order
    dsgd-mu init-grads no-init-grads elastic-force elastic-lr elastic-momentum elastic-order gem-lr gem-momentum
    gem-kappa gem-clip gem-variant outer-lr outer-momentum nesterov-outer no-nesterov-outer post-local-from
    vote-momentum zero num-bits binning decay-min decay-max count-usages no-count-usages n-masters n-processes
    team-backend device max-gpus master-gpu no-master-gpu on-worker-loss stall-timeout on-bad-file min-workers
    checkpoint checkpoint-interval checkpoint-every keep keep-best restore output trial-name overwrite no-overwrite
    dry-run no-dry-run save-model no-save-model report no-report log-file log-level verbose no-verbose backend
    thread-validation no-thread-validation
"""
_FIRST = {
    "TrainingDriver": f"""
        {_TRAINING} weights evaluate export record replay timeline no-timeline monitor csv no-csv jsonl no-jsonl
        tensorboard save-best log-lr no-log-lr callback
    """,
    "OptimizationDriver": f"""
        {_TRAINING} block-size num-iterations hyper-opt search-space figure-of-merit n-fold fold-by target-objective
        pruner timeout max-failures random-state ga-populations grid-points optuna-sampler opt-restore no-opt-restore
        example
    """,
    "ExperimentDriver": "virtual no-virtual folder only processes verbose no-verbose",
    "GetData": "dest source train-pieces test-pieces overwrite no-overwrite",
    "PlotHistory": "output report metric x labels overwrite no-overwrite",
    "PlotResults": "metric x only output overwrite no-overwrite",
    "nnlo doctor": "data output timeout json no-json",
}

_SECOND_TRAINING = """
    class-weights ignore-label feature-columns label-columns sample-axis sample-weights-name scheduler-interval ema
    save-trainable-only no-save-trainable-only
"""
_SECOND = {
    "TrainingDriver": f"{_SECOND_TRAINING} help-all predict",
    "OptimizationDriver": f"{_SECOND_TRAINING} help-all",
}

_THIRD_TRAINING = """
    scale aggregate next-tau next-steps next-curvature next-l1 next-mu prox-beta prox-steps n-servers num-servers
    collective-backend deterministic no-deterministic compile no-compile tf no-tf batch-size dataset exp-name
    unique-datasets no-unique-datasets digits world-size num-workers master-addr master-port
"""
_THIRD = {
    "TrainingDriver": f"{_THIRD_TRAINING} snapshots-per-epoch",
    "OptimizationDriver": _THIRD_TRAINING,
    "MPIGDriver": f"{_FIRST['TrainingDriver']} {_SECOND_TRAINING} {_THIRD_TRAINING} predict snapshots-per-epoch",
    "GetData": "size samples",
    "nnlo landscape": """
        weights snapshots seed output overwrite no-overwrite measure samples eigenvalues lanczos-steps lanczos-starts
        probes epsilon ascent-steps radius points grid model model-params loss metrics data train-data val-data
        features-name labels-name class-weights ignore-label batch shuffle-buffer feature-columns label-columns
        sample-axis sample-weights-name train-split data-split classes preload-data cache-data copy-command check-data
        no-check-data device max-gpus master-gpu no-master-gpu deterministic no-deterministic compile no-compile
    """,
}

_FOURTH_TRAINING = "gem-adaptive no-gem-adaptive master-trains no-master-trains track"
_FOURTH = {
    "TrainingDriver": f"{_FOURTH_TRAINING} log-every",
    "OptimizationDriver": f"{_FOURTH_TRAINING} points-to-evaluate rank-by trial-timeout",
    "MPIGDriver": f"{_FOURTH_TRAINING} log-every",
    "nnlo supervise": "checkpoint hosts max-restarts requeue no-requeue host-timeout ssh",
}

_FIFTH_TRAINING = "split-batches no-split-batches batch-shares"
_FIFTH = dict.fromkeys(("TrainingDriver", "OptimizationDriver", "MPIGDriver"), _FIFTH_TRAINING)

_SIXTH_FLAGS = "no-shuffle gather-loss no-gather-loss sync-batchnorm no-sync-batchnorm collate-whole no-collate-whole"
_SIXTH = dict.fromkeys(_FIFTH, _SIXTH_FLAGS) | {"nnlo check": "steps timeout", "nnlo landscape": "no-shuffle"}
_SIXTH["OptimizationDriver"] += " objectives"

_SEVENTH = dict.fromkeys(_FIFTH, "micro-batch fixed-micro-batches no-fixed-micro-batches")

_NINTH_DATA = "val-features-name val-labels-name val-sample-weights-name"
_NINTH = dict.fromkeys(_FIFTH, f"{_NINTH_DATA} sample-sizes") | {"nnlo landscape": _NINTH_DATA}

_TENTH = dict.fromkeys(_NINTH, "output-kind class-axis") | {"nnlo doctor": "split-batches no-split-batches"}

_ELEVENTH = dict.fromkeys(_FIFTH, "test-data restore-best-weights no-restore-best-weights")

_TWELFTH_DATA = "val-batch shuffle-shards drop-last no-drop-last"
_TWELFTH_TRAINING = f"""
    {_TWELFTH_DATA} test-features-name test-labels-name test-sample-weights-name validation-freq min-delta warmup-steps
    share-validation no-share-validation
"""
_TWELFTH = dict.fromkeys(_FIFTH, _TWELFTH_TRAINING) | {"nnlo landscape": _TWELFTH_DATA}

_FOURTEENTH = dict.fromkeys(_TWELFTH, "cycle-data no-cycle-data read-threads") | {
    "PlotResults": "title y-label size",
    "nnlo doctor": "train no-train",
}

_FIFTEENTH = {"PlotResults": "labels"}

_ADDED = (
    _FIRST,
    _SECOND,
    _THIRD,
    _FOURTH,
    _FIFTH,
    _SIXTH,
    _SEVENTH,
    _NINTH,
    _TENTH,
    _ELEVENTH,
    _TWELFTH,
    _FOURTEENTH,
    _FIFTEENTH,
)


def _list_releases(command: str) -> list[frozenset[str]]:
    """All flags of a command in each release that has changed them, with their leading dashes."""
    names = _GENERAL.split()
    releases = []
    for added in _ADDED:
        if command in added:
            names += added[command].split()
            releases.append(frozenset(f"--{name}" for name in names))
    return releases


RELEASED_FLAGS = {command: _list_releases(command) for command in _FIRST | _THIRD | _FOURTH | _SIXTH}
