"""The keywords of `fit`, `init`, `evaluate` and `predict`. `make options` writes this file: do not edit it."""

from typing import Any, TypedDict

from nnlo.signatures.values import (
    ClassWeights,
    EarlyStoppingRule,
    Function,
    Integer,
    Name,
    Number,
    Numbers,
    Optimizers,
    PathName,
    RateSchedule,
    Settings,
    Switch,
    TargetMetricRule,
    Text,
    TrainSplit,
    Words,
)


class FitKeywords(TypedDict, total=False):
    """The options of `nnlo.fit`."""

    loss: Name | Function
    metrics: Any
    output_kind: Name
    class_axis: Integer
    weights: PathName
    export: Words
    features_name: Text | Words
    labels_name: Text | Words
    val_features_name: Text | Words
    val_labels_name: Text | Words
    class_weights: ClassWeights
    ignore_label: Integer
    batch: Integer
    batch_size: Integer
    val_batch: Integer
    shuffle: Switch
    shuffle_buffer: Integer
    shuffle_shards: Integer
    drop_last: Switch
    cycle_data: Switch
    feature_columns: Words
    label_columns: Words
    sample_axis: Name
    sample_weights_name: Text
    val_sample_weights_name: Text
    train_split: TrainSplit
    data_split: Text
    unique_datasets: Switch
    classes: Text
    digits: Integer
    preload_data: Integer
    read_threads: Integer
    cache_data: PathName
    copy_command: Text
    epochs: Integer
    rounds: Integer
    validate_every: Integer
    validation_freq: Integer
    early_stopping: EarlyStoppingRule
    min_delta: Number
    restore_best_weights: Switch
    target_metric: TargetMetricRule
    amp: Name
    model_accuracy: Switch
    worker_accuracy: Switch
    max_bad_updates: Integer
    seed: Integer
    mode: Name
    wait: Name
    transport: Name
    optimizer: Optimizers
    lr: Number
    learning_rate: Number
    momentum: Number
    weight_decay: Number
    clip_norm: Number
    clip_value: Number
    optimizer_params: Settings
    fused: Switch
    schedule: RateSchedule
    schedule_params: Settings
    warmup: Number
    warmup_steps: Number
    scale: Name
    scheduler_interval: Name
    ema: Number
    sync_every: Integer
    synchronous: Switch
    graph: Name | Function
    graph_p: Number
    graph_attempts: Integer
    graph_seed: Integer
    graph_file: PathName
    graph_count: Integer
    pairwise: Switch
    compress: Text
    error_feedback: Switch
    worker_optimizer: Optimizers
    worker_optimizer_params: Settings
    exchange: Name
    rand_zero: Switch
    bucket_mib: Number
    choco_gamma: Number
    rho: Number
    rho_scale: Number
    primal_steps: Integer
    persistent_optimizer: Switch
    local_lr: Number
    aggregate: Integer
    staleness: Name
    max_staleness: Integer
    compress_down: Text
    delay_compensation: Number
    pipeline: Switch
    hogwild: Switch
    backup_workers: Integer
    dsgd_order: Name
    dsgd_mu: Number
    init_grads: Switch
    elastic_force: Number
    elastic_lr: Number
    elastic_momentum: Number
    elastic_order: Name
    gem_lr: Number
    gem_momentum: Number
    gem_kappa: Number
    gem_clip: Number
    gem_variant: Name
    gem_adaptive: Switch
    outer_lr: Number
    outer_momentum: Number
    nesterov_outer: Switch
    post_local_from: Integer
    next_tau: Number
    next_steps: Integer
    next_curvature: Number
    next_l1: Number
    next_mu: Number
    prox_beta: Number
    prox_steps: Integer
    vote_momentum: Number
    zero: Name
    num_bits: Integer
    binning: Name
    decay_min: Number
    decay_max: Number
    count_usages: Switch
    split_batches: Switch
    batch_shares: Numbers
    sample_sizes: Any
    gather_loss: Switch
    sync_batchnorm: Switch
    collate_whole: Switch
    micro_batch: Integer
    fixed_micro_batches: Switch
    share_validation: Switch
    master_trains: Switch
    n_masters: Integer
    n_servers: Integer
    num_servers: Integer
    n_processes: Integer
    team_backend: Name
    collective_backend: Name
    device: Text
    max_gpus: Integer
    master_gpu: Switch
    deterministic: Switch
    compile: Switch
    on_worker_loss: Name
    stall_timeout: Number
    on_bad_file: Name
    min_workers: Integer
    checkpoint: PathName
    checkpoint_interval: Integer
    checkpoint_every: Text
    keep: Integer
    keep_best: Words
    restore: PathName
    record: PathName
    replay: PathName
    output: PathName
    trial_name: Text
    exp_name: Text
    overwrite: Switch
    save_model: Switch
    save_trainable_only: Switch
    report: Switch
    log_file: PathName
    log_level: Name
    timeline: Switch
    monitor: Number
    log_every: Integer
    track: Words
    csv: Switch
    jsonl: Switch
    tensorboard: PathName
    save_best: Words
    snapshots_per_epoch: Integer
    log_lr: Switch
    callback: Words
    backend: Name
    tf: Switch
    thread_validation: Switch
    class_weight: ClassWeights
    sample_weight: Any


class InitKeywords(TypedDict, total=False):
    """The options of `nnlo.init`."""

    batch: Integer
    batch_size: Integer
    data_split: Text
    unique_datasets: Switch
    epochs: Integer
    rounds: Integer
    early_stopping: Text
    min_delta: Number
    restore_best_weights: Switch
    target_metric: Text
    max_bad_updates: Integer
    seed: Integer
    mode: Name
    wait: Name
    transport: Name
    sync_every: Integer
    synchronous: Switch
    graph: Name | Function
    graph_p: Number
    graph_attempts: Integer
    graph_seed: Integer
    graph_file: PathName
    graph_count: Integer
    pairwise: Switch
    compress: Text
    error_feedback: Switch
    exchange: Name
    rand_zero: Switch
    bucket_mib: Number
    choco_gamma: Number
    rho: Number
    rho_scale: Number
    primal_steps: Integer
    persistent_optimizer: Switch
    local_lr: Number
    aggregate: Integer
    staleness: Name
    max_staleness: Integer
    compress_down: Text
    delay_compensation: Number
    pipeline: Switch
    hogwild: Switch
    backup_workers: Integer
    dsgd_order: Name
    dsgd_mu: Number
    init_grads: Switch
    elastic_force: Number
    elastic_order: Name
    gem_momentum: Number
    gem_kappa: Number
    gem_clip: Number
    gem_variant: Name
    gem_adaptive: Switch
    outer_lr: Number
    outer_momentum: Number
    nesterov_outer: Switch
    post_local_from: Integer
    next_tau: Number
    next_steps: Integer
    next_curvature: Number
    next_l1: Number
    next_mu: Number
    prox_beta: Number
    prox_steps: Integer
    vote_momentum: Number
    zero: Name
    num_bits: Integer
    binning: Name
    decay_min: Number
    decay_max: Number
    count_usages: Switch
    split_batches: Switch
    batch_shares: Numbers
    sync_batchnorm: Switch
    collate_whole: Switch
    micro_batch: Integer
    fixed_micro_batches: Switch
    master_trains: Switch
    n_servers: Integer
    num_servers: Integer
    collective_backend: Name
    device: Text
    max_gpus: Integer
    master_gpu: Switch
    deterministic: Switch
    on_worker_loss: Name
    stall_timeout: Number
    min_workers: Integer
    checkpoint: PathName
    checkpoint_interval: Integer
    checkpoint_every: Text
    keep: Integer
    keep_best: Words
    restore: PathName
    output: PathName
    trial_name: Text
    exp_name: Text
    overwrite: Switch
    save_model: Switch
    save_trainable_only: Switch
    report: Switch
    log_file: PathName
    log_level: Name
    timeline: Switch
    monitor: Number
    log_every: Integer
    track: Words
    csv: Switch
    jsonl: Switch
    tensorboard: PathName
    save_best: Words
    callback: Words


class EvaluateKeywords(TypedDict, total=False):
    """The options of `nnlo.evaluate`."""

    loss: Name | Function
    metrics: Any
    output_kind: Name
    class_axis: Integer
    class_weights: ClassWeights
    ignore_label: Integer
    batch: Integer
    micro_batch: Integer
    features_name: Text | Words
    labels_name: Text | Words
    sample_weights_name: Text
    feature_columns: Words
    label_columns: Words
    sample_axis: Name
    classes: Text
    seed: Integer
    device: Text
    max_gpus: Integer
    deterministic: Switch
    val_batch: Integer
    read_threads: Integer
    amp: Name
    batch_size: Integer
    class_weight: ClassWeights
    sample_weight: Any


class PredictKeywords(TypedDict, total=False):
    """The options of `nnlo.predict`."""

    batch: Integer
    micro_batch: Integer
    device: Text
    max_gpus: Integer
    deterministic: Switch
    amp: Name
    features_name: Text | Words
    labels_name: Text | Words
    feature_columns: Words
    label_columns: Words
    sample_axis: Name
    read_threads: Integer
