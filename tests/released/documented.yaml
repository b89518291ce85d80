# What the manual of the last release documents, and the names and flags of NNLO. A release adds what its manual has
# gained. Take an entry out only together with an upgrade step in CHANGELOG.md.

# By module, the names that a program may import.
names:
  nnlo:
    fit init Run evaluate predict search rank size Trial TrialPruned gather PerSample same_random average_gradients
    get_worker_info MPIManager Algo Callback Data H5Data ModelBuilder ModelPytorch ModelFromJson __version__
  nnlo.callbacks: Callback CSVLogger JSONLinesLogger LearningRateMonitor SaveBest TensorBoard load_callback
  nnlo.algos:
    MODES SHARED Algorithm ServerAlgorithm CollectiveAlgorithm GossipAlgorithm Mode Pattern InitContext Place UpdateInfo
    Lineage Update Value
  nnlo.compress: CODECS Codec
  nnlo.model: WholeSetMetric
  nnlo.options: Options option
  nnlo.data.prepare: prepare prepared preparers ready data_home Prepared Preparer Images Samples Split
  nnlo.data.fold: Fold
  nnlo.optim.schedules: Schedule Step Exponential Cosine
  nnlo.training.stopping: EarlyStopping TargetMetric
  nnlo.optimize: optimize Limits Search Space Status Trial
  nnlo.landscape: analyze eigenvalues trace sharpness scaled_eigenvalue barrier draw
  nnlo.lidar: FloorPlan Lidar Scans Navigator spline_path LidarOptions Survey Drive
  nnlo.comm.virtual: VirtualWorld
  nnlo.comm.costs: Costs Host Fault FaultKind
  nnlo.errors: NnloError OptionsError DataError FileSystemError TrainingError Preempted Finished
  nnlo.manager: MPIManager
  nnlo.model.builder: ModelBuilder ModelPytorch ModelFromJson
  nnlo.data.base: Data
  nnlo.data.h5: H5Data
  nnlo.data.sources: as_data
  nnlo.training.algo: Algo
  nnlo.training.callbacks: Callback
  nnlo.training.loggers: CSVLogger JSONLinesLogger LearningRateMonitor TensorBoard
  nnlo.training.save_best: SaveBest
  nnlo.main: main
  nnlo.models._checks: whole share yes_or_no
  nnlo.models.cifar10: get_model
  nnlo.models.conv1: get_model
  nnlo.models.density: get_model
  nnlo.models.gan: get_model get_datasets get_optimizer training_step validation_step
  nnlo.models.gan3d: get_model
  nnlo.models.lenet: get_model
  nnlo.models.mlp: get_model
  nnlo.models.mnist: get_model
  nnlo.models.topclass: get_model
  nnlo.models.vanilla_cnn: get_model
  nnlo.mpi.manager: MPIManager get_device
  nnlo.train.algo: Algo
  nnlo.train.data: Data H5Data
  nnlo.train.model: ModelBuilder ModelFromJson ModelPytorch

# By class, the methods and properties that the Python reference shows.
members:
  nnlo.optimize.python.result.SearchResult: load_model
  nnlo.Trial:
    comm folder report should_prune set_user_attr suggest_float suggest_uniform suggest_loguniform
    suggest_discrete_uniform suggest_int suggest_categorical
  nnlo.MPIManager: train stop evaluate figure_of_merit record_details close
  nnlo.Callback:
    check close state_dict load_state_dict on_train_begin on_train_end on_epoch_begin on_epoch_end on_train_batch_end
    on_steps_logged on_test_begin on_test_end
  nnlo.Run:
    state worker num_workers is_main samples step batch_index prepare epochs steps backward accumulate split no_sync log
    print mean sum gather broadcast barrier main_first centre save load finish
  nnlo.ModelBuilder: build_model param_groups
  nnlo.ModelPytorch: read_provenance
  nnlo.Data: load_data generate_data count_data file_names shards_itself
  nnlo.optim.schedules.Schedule: of decay factor
  nnlo.training.stopping.EarlyStopping: of
  nnlo.training.stopping.TargetMetric: of
  nnlo.algos.Algorithm: check batches wire init start probe local send dropped sent scale merge report
  nnlo.algos.ServerAlgorithm:
    follows reply_wire slicing_conflict shared_wire receive combine init_master accumulators flush accepts
    step brings meet answered
  nnlo.algos.CollectiveAlgorithm: begin apply refused
  nnlo.algos.GossipAlgorithm: is_tied_to_graph mixings mixing mix estimate reweigh rejoin shown

# The flags of each group of commands. All commands also take --help, --version and --config.
flags:
  TrainingDriver, MPIGDriver, OptimizationDriver:
    --model --model-params --loss --metrics --output-kind --class-axis --data --train-data --val-data
    --features-name --labels-name --val-features-name --val-labels-name --class-weights --ignore-label --batch
    --val-batch --no-shuffle --shuffle-buffer --shuffle-shards --drop-last --cycle-data --test-data --test-features-name
    --test-labels-name --test-sample-weights-name --feature-columns --label-columns --sample-axis --sample-weights-name
    --val-sample-weights-name --train-split --data-split --classes --preload-data --read-threads --cache-data
    --copy-command --epochs --rounds --validate-every --validation-freq --early-stopping --min-delta
    --restore-best-weights --target-metric --amp --model-accuracy --worker-accuracy --max-bad-updates --seed --mode
    --wait --transport --optimizer --lr --learning-rate --momentum --weight-decay --clip-norm --clip-value
    --optimizer-params --fused --no-fused --schedule --schedule-params --warmup --warmup-steps --scale
    --scheduler-interval --ema --sync-every --synchronous --graph --graph-p --graph-attempts --graph-seed --graph-file
    --graph-count --pairwise --compress --error-feedback --worker-optimizer --worker-optimizer-params --exchange
    --rand-zero --bucket-mib --choco-gamma --rho --rho-scale --primal-steps --persistent-optimizer --local-lr
    --aggregate --staleness --max-staleness --compress-down --delay-compensation --pipeline --hogwild --backup-workers
    --dsgd-order --dsgd-mu --init-grads --no-init-grads --elastic-force --elastic-lr --elastic-momentum --elastic-order
    --gem-lr --gem-momentum --gem-kappa --gem-clip --gem-variant --gem-adaptive --outer-lr --outer-momentum
    --nesterov-outer --post-local-from --next-tau --next-steps --next-curvature --next-l1 --next-mu --prox-beta
    --prox-steps --vote-momentum --zero --num-bits --binning --decay-min --decay-max --count-usages --split-batches
    --batch-shares --sample-sizes --gather-loss --sync-batchnorm --collate-whole --micro-batch --fixed-micro-batches
    --share-validation --master-trains --n-masters --n-servers --num-servers --n-processes --team-backend
    --collective-backend --device --max-gpus --master-gpu --deterministic --compile --on-worker-loss --stall-timeout
    --on-bad-file --min-workers --checkpoint --checkpoint-interval --checkpoint-every --keep --output --trial-name
    --overwrite --dry-run --save-trainable-only --log-file --log-level --verbose --track --backend --tf
    --thread-validation --no-thread-validation --batch-size --dataset --exp-name --unique-datasets --digits --world-size
    --num-workers --master-addr --master-port
  TrainingDriver, OptimizationDriver: --help-all
  TrainingDriver, MPIGDriver:
    --weights --evaluate --predict --export --check-data --keep-best --restore --record --replay --save-model
    --no-save-model --report --timeline --monitor --log-every --csv --jsonl --tensorboard --save-best
    --snapshots-per-epoch --log-lr --callback
  OptimizationDriver:
    --block-size --num-iterations --hyper-opt --search-space --points-to-evaluate --figure-of-merit --objectives
    --rank-by --n-fold --fold-by --target-objective --pruner --timeout --trial-timeout --max-failures --random-state
    --ga-populations --grid-points --optuna-sampler --opt-restore --example
  ExperimentDriver: --virtual --folder --only --processes --verbose
  PlotResults: --metric --x --only --title --y-label --labels --size --output --overwrite
  PlotHistory: --output --report --metric --x --labels --overwrite
  GetData: --dest --source --train-pieces --test-pieces --size --samples --overwrite
  nnlo check: --steps --timeout
  nnlo doctor: --data --output --split-batches --train --timeout --json
  nnlo landscape:
    --weights --snapshots --seed --output --overwrite --measure --samples --eigenvalues --lanczos-steps --lanczos-starts
    --probes --epsilon --ascent-steps --radius --points --grid --model --model-params --loss --metrics --output-kind
    --class-axis --data --train-data --val-data --features-name --labels-name --val-features-name --val-labels-name
    --class-weights --ignore-label --batch --val-batch --feature-columns --label-columns --sample-axis
    --sample-weights-name --val-sample-weights-name --train-split --classes --preload-data --read-threads --cache-data
    --copy-command --device --max-gpus --deterministic
  nnlo supervise: --checkpoint --hosts --max-restarts --requeue --host-timeout --ssh

# The flags as NNLO's command lines spell them.
flags_of_nnlo:
  TrainingDriver:
    --timeline --verbose --monitor --backend --tf --thread_validation --model --trial-name --train_data --val_data
    --features-name --labels-name --batch --n-masters --n-processes --max-gpus --epochs --loss --early-stopping --early
    --target-metric --worker-optimizer --worker-optimizer-params --sync-every --mode --master-gpu --synchronous --gem-lr
    --gem-momentum --gem-kappa --elastic-force --elastic-lr --elastic-momentum --optimizer --preload-data --cache-data
    --copy-command --log-file --log-level --restore --checkpoint --checkpoint-interval --checkpoint-int
  OptimizationDriver:
    --block-size --n-fold --num-iterations --hyper-opt --ga-populations --opt-restore --target-objective --example
