"""The keywords of `search`. `make options` writes this file: do not edit it."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol, TypedDict, Unpack, overload

from nnlo.optimize.python.result import SearchResult
from nnlo.optimize.space import Space
from nnlo.signatures.values import (
    Callbacks,
    ClassWeights,
    Costs,
    EarlyStoppingRule,
    Function,
    Integer,
    Name,
    Number,
    Numbers,
    Optimizers,
    PathName,
    RateSchedule,
    Schedulers,
    Settings,
    Switch,
    TargetMetricRule,
    Text,
    TrainSplit,
    Words,
)


class FunctionSearchKeywords(TypedDict, total=False):
    """The options of `nnlo.search` without data."""

    block_size: Integer
    num_iterations: Integer
    hyper_opt: Name
    points_to_evaluate: Any
    figure_of_merit: Text
    objectives: Words
    rank_by: Name
    target_objective: Number
    pruner: Text
    timeout: Text
    trial_timeout: Text
    max_failures: Integer
    random_state: Integer
    ga_populations: Integer
    grid_points: Integer
    optuna_sampler: Name
    opt_restore: Switch
    epochs: Integer
    seed: Integer
    device: Text
    max_gpus: Integer
    checkpoint: PathName
    output: PathName
    trial_name: Text
    overwrite: Switch
    log_file: PathName
    log_level: Name
    track: Words
    direction: Words
    directions: Words


class SearchSignature(Protocol):
    """`nnlo.search`. With data it passes further keywords on to `build`, which a TypedDict cannot allow."""

    @overload
    def __call__(
        self,
        build: Callable[..., Any],
        space: Mapping[str, Any] | Sequence[Any] | Space,
        train_data: None = None,
        val_data: None = None,
        *,
        trials: Integer = None,
        verbose: bool = True,
        comm: Any = None,
        **options: Unpack[FunctionSearchKeywords],
    ) -> SearchResult: ...

    @overload
    def __call__(
        self,
        build: Callable[..., Any],
        space: Mapping[str, Any] | Sequence[Any] | Space,
        train_data: Any,
        val_data: Any = None,
        *,
        trials: Integer = None,
        verbose: bool = True,
        comm: Any = None,
        block_size: Integer = None,
        num_iterations: Integer = None,
        hyper_opt: Name = None,
        points_to_evaluate: Any = None,
        figure_of_merit: Text = None,
        objectives: Words = None,
        rank_by: Name = None,
        n_fold: Integer = None,
        fold_by: Name = None,
        target_objective: Number = None,
        pruner: Text = None,
        timeout: Text = None,
        trial_timeout: Text = None,
        max_failures: Integer = None,
        random_state: Integer = None,
        ga_populations: Integer = None,
        grid_points: Integer = None,
        optuna_sampler: Name = None,
        opt_restore: Switch = None,
        loss: Name | Function = None,
        metrics: Any = None,
        output_kind: Name = None,
        class_axis: Integer = None,
        weights: PathName = None,
        features_name: Text | Words = None,
        labels_name: Text | Words = None,
        val_features_name: Text | Words = None,
        val_labels_name: Text | Words = None,
        class_weights: ClassWeights = None,
        ignore_label: Integer = None,
        batch: Integer = None,
        batch_size: Integer = None,
        shuffle: Switch = None,
        shuffle_buffer: Integer = None,
        feature_columns: Words = None,
        label_columns: Words = None,
        sample_axis: Name = None,
        sample_weights_name: Text = None,
        val_sample_weights_name: Text = None,
        train_split: TrainSplit = None,
        data_split: Text = None,
        unique_datasets: Switch = None,
        classes: Text = None,
        digits: Integer = None,
        preload_data: Integer = None,
        cache_data: PathName = None,
        copy_command: Text = None,
        epochs: Integer = None,
        rounds: Integer = None,
        validate_every: Integer = None,
        early_stopping: EarlyStoppingRule = None,
        target_metric: TargetMetricRule = None,
        amp: Name = None,
        model_accuracy: Switch = None,
        worker_accuracy: Switch = None,
        max_bad_updates: Integer = None,
        seed: Integer = None,
        mode: Name = None,
        wait: Name = None,
        transport: Name = None,
        optimizer: Optimizers = None,
        lr: Number = None,
        learning_rate: Number = None,
        momentum: Number = None,
        weight_decay: Number = None,
        clip_norm: Number = None,
        clip_value: Number = None,
        optimizer_params: Settings = None,
        fused: Switch = None,
        schedule: RateSchedule = None,
        schedule_params: Settings = None,
        warmup: Number = None,
        scale: Name = None,
        scheduler_interval: Name = None,
        ema: Number = None,
        sync_every: Integer = None,
        synchronous: Switch = None,
        graph: Name | Function = None,
        graph_p: Number = None,
        graph_attempts: Integer = None,
        graph_seed: Integer = None,
        graph_file: PathName = None,
        graph_count: Integer = None,
        pairwise: Switch = None,
        compress: Text = None,
        error_feedback: Switch = None,
        worker_optimizer: Optimizers = None,
        worker_optimizer_params: Settings = None,
        exchange: Name = None,
        rand_zero: Switch = None,
        bucket_mib: Number = None,
        choco_gamma: Number = None,
        rho: Number = None,
        rho_scale: Number = None,
        primal_steps: Integer = None,
        persistent_optimizer: Switch = None,
        local_lr: Number = None,
        aggregate: Integer = None,
        staleness: Name = None,
        max_staleness: Integer = None,
        compress_down: Text = None,
        delay_compensation: Number = None,
        pipeline: Switch = None,
        hogwild: Switch = None,
        backup_workers: Integer = None,
        dsgd_order: Name = None,
        dsgd_mu: Number = None,
        init_grads: Switch = None,
        elastic_force: Number = None,
        elastic_lr: Number = None,
        elastic_momentum: Number = None,
        elastic_order: Name = None,
        gem_lr: Number = None,
        gem_momentum: Number = None,
        gem_kappa: Number = None,
        gem_clip: Number = None,
        gem_variant: Name = None,
        gem_adaptive: Switch = None,
        outer_lr: Number = None,
        outer_momentum: Number = None,
        nesterov_outer: Switch = None,
        post_local_from: Integer = None,
        next_tau: Number = None,
        next_steps: Integer = None,
        next_curvature: Number = None,
        next_l1: Number = None,
        next_mu: Number = None,
        prox_beta: Number = None,
        prox_steps: Integer = None,
        vote_momentum: Number = None,
        zero: Name = None,
        num_bits: Integer = None,
        binning: Name = None,
        decay_min: Number = None,
        decay_max: Number = None,
        count_usages: Switch = None,
        split_batches: Switch = None,
        batch_shares: Numbers = None,
        sample_sizes: Any = None,
        gather_loss: Switch = None,
        sync_batchnorm: Switch = None,
        collate_whole: Switch = None,
        micro_batch: Integer = None,
        fixed_micro_batches: Switch = None,
        master_trains: Switch = None,
        n_masters: Integer = None,
        n_servers: Integer = None,
        num_servers: Integer = None,
        n_processes: Integer = None,
        team_backend: Name = None,
        collective_backend: Name = None,
        device: Text = None,
        max_gpus: Integer = None,
        master_gpu: Switch = None,
        deterministic: Switch = None,
        compile: Switch = None,
        on_worker_loss: Name = None,
        stall_timeout: Number = None,
        on_bad_file: Name = None,
        min_workers: Integer = None,
        checkpoint: PathName = None,
        checkpoint_interval: Integer = None,
        checkpoint_every: Text = None,
        keep: Integer = None,
        output: PathName = None,
        trial_name: Text = None,
        exp_name: Text = None,
        overwrite: Switch = None,
        save_trainable_only: Switch = None,
        log_file: PathName = None,
        log_level: Name = None,
        monitor: Number = None,
        log_every: Integer = None,
        track: Words = None,
        log_lr: Switch = None,
        callback: Words = None,
        backend: Name = None,
        tf: Switch = None,
        thread_validation: Switch = None,
        class_weight: ClassWeights = None,
        sample_weight: Any = None,
        direction: Words = None,
        directions: Words = None,
        step: Function = None,
        validation_step: Function = None,
        scheduler: Schedulers = None,
        sample_weights: Any = None,
        callbacks: Callbacks = None,
        costs: Costs = None,
        **build_keywords: Any,
    ) -> SearchResult: ...
