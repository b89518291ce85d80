"""What goes with what: the one table of combinations that are refused, or that get a warning.

A term is an option that was given ("--pipeline", "--no-fused"), an option with a certain value ("--on-bad-file skip"),
or one of the situations below. What is known of a run grows while it is set up, so `check_rules` is called several
times: by each section of options, by `Algo`, and with the facts of `nnlo.manager.facts`. A rule waits until its terms
are known. `make options` writes the table to docs/reference/combinations.md.

Which mode has which option needs no rule: it follows from the modes' declarations.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import cache
from typing import Any, NamedTuple, NoReturn

from nnlo.errors import OptionsError

#: Whether each known term holds, and the values of options by their names.
Facts = dict[str, Any]

ONE_PROCESS = "one process"
VIRTUAL = "the virtual clock"
SHARED_MEMORY = "all ranks on one host, in shared memory"
GPU = "workers on GPUs"
SERVER = "a mode with a parameter server"
COLLECTIVE = "a mode with collectives"
GRAPH = "a mode on a graph"
OPTIMIZER = "a mode that has --optimizer"
GRADIENTS = "a mode whose optimizer gets gradients"
WORKER_OPTIMIZER = "workers with optimizers of their own"
ALLREDUCE = "allreduce, or downpour with one worker"
FILES = "data that are given as paths of files"
TRAINING_FILES = "training data that are given as paths of files"
ARRAYS = "arrays or tables"
DATASET = "arrays or a map-style dataset"
GENERATOR = "an IterableDataset or generate_data()"
SAMPLER = "a sampler"
OWN_ORDER = "a DataLoader, an IterableDataset or generate_data()"
SHUFFLE = "shuffle=True"
SHUFFLING_LOADER = "a DataLoader that shuffles"
VALIDATION = "validation data"
VALIDATION_STEP = "a validation step"
FOLDER = "a folder for the output"
SCHEDULER = "a scheduler"
KERAS = "a Keras model"
MANUAL = "a step with optimizers of its own"
CLOSURE = "an optimizer that needs a closure"
GROUPS = "param_groups()"
MUTATION = "a forward() that changes parameters"
LOSES_MUTATION = "gem, or a mode that votes"
SUMMED_LOSS = "a loss with reduction='sum'"
AVERAGING = "a mean over several batches or ranks"
TORCH_OPTIMIZER = "a mode with a torch optimizer"
UNSLICEABLE = "Hogwild!, random zeros in votes, or clipping by norm with delay compensation or dana"
GPU_MASTER = "a master that steps on a GPU"
SENT_MUTATION = "downpour with a forward() that changes parameters"
CONSTRAINTS = "Keras' constraints, in a mode that has --optimizer"
WHOLE_UPDATES = "a codec whose updates cannot be cut"
WHOLE_REPLIES = "synchronous steps with --compress-down topk or qsgd"
WHOLE_STATE = "an optimizer whose class is not in torch.optim, or one with step hooks"
KERAS_OPTIMIZER = "a Keras optimizer, in a mode that has --optimizer"
SAMPLES = "'samples' in the result of the step, with several workers"
UNSYNCED_NORMS = "sync_batchnorm on whole batches: outside allreduce, with several teams, micro_batch or a closure"

# What --split-batches cannot cut.
OWN_SHARDS = "data that shard themselves"
NO_ROWS = "ready batches whose first axis is not the batch size"
TWO_READINGS = "a list in a batch that may hold samples, or arrays with a row for each"
UNKNOWN_SIZE = "ready batches in a custom loop, without batch"
UNSPLIT_LOSS = "run.backward() with neither a prepared loader nor run.split()"
UNSPLIT_LOADER = "training on a further stream, batch sampler or loader of small batches, without train=True"
NO_SPLIT = "run.split() without mode='split'"
SHARE_COUNT = "a new run with more or fewer batch shares than workers"
OTHER_SIZES = "sample sizes that differ between ranks"
DISTRIBUTED_SHARES = "automatic batch shares for a model in DDP or FSDP2"

# What a custom loop may do. It is refused at the call, by `refuse`.
FIT_OPTION = "an option of fit for the data, the loss or the optimizer"
BEST_WEIGHTS = "best weights that rank 0 cannot copy"
LOOP_ACCUMULATION = "sync_every in allreduce"
IDLE_RANK = "master_trains=False without a parameter server"
VIRTUAL_LOOP = "nnlo.init() on the virtual clock"
UNKNOWN_OBJECT = "preparing an object without a state_dict"
KERAS_LOOP = "preparing a Keras model"
WRAPPED_MODEL = "preparing a model in nn.DataParallel"
PLAIN_TENSOR = "an optimizer of plain tensors"
OWN_ITERATOR = "a subclass of DataLoader that does not follow its batch sampler"
OTHER_SPLIT = "data_split with a sampler, a stream or a later loader"
NO_MODEL = "training without a prepared model"
NO_OPTIMIZER = "training without an optimizer, outside allreduce"
OWN_STEPS = "gem with another optimizer than plain SGD"
SEVERAL_OPTIMIZERS = "several optimizers, outside allreduce, local and easgd"
STEP_CLOSURE = "a closure, outside allreduce, local and easgd"
EXTRA_STEP = "a step without a backward pass, outside allreduce, local and easgd"
LATE_PARAMETERS = "training further parameters, outside allreduce without a codec"
LATE_LOAD = "training on after run.load(), where a copy of the optimizer takes the steps"
OWN_BACKWARD = "a step after loss.backward()"
STEP_IN_BACKWARD = "a step within the backward pass in allreduce, unless the model is sharded"
UNSYNCED_STEP = "a step within an accumulation"
UNPREPARED_STEP = "a step of an optimizer that is not prepared"
UNEVEN_MEETING = "a collective within a pass whose shards differ in length, outside allreduce"
MEETING_IN_STEP = "a collective within a step, outside allreduce"
ENDED = "training after the last epoch or step"
RANGE_RESUME = "resuming a loop over a plain range"
OTHER_CHECKPOINT = "resuming a loop from a checkpoint of fit"
OTHER_OBJECTS = "resuming with other prepared objects"
OTHER_GROUPS = "resuming with parameter groups of a later model"

# The same with torch.distributed.
BAD_BACKEND = "process_group with a backend that torch lacks for the workers' devices"
OTHER_BACKEND = "process_group with a backend that the script's own group lacks"
NO_GROUP = "process_group where torch cannot connect the workers"
OTHER_GROUP = "a process group or a mesh that does not span all workers"
DISTRIBUTED_MODE = "FSDP or DDP outside allreduce"
DISTRIBUTED_CODEC = "FSDP or DDP with a codec"
DISTRIBUTED_LOSS = "a process group that should go on without a lost worker"
SHARDED_FIT = "a sharded model in fit, predict, search or a driver"
WHOLE_WEIGHTS = "an option or a callback that needs the whole of a sharded model"
TENSOR_PARALLEL = "tensor parallelism"
SEVERAL_MESHES = "parameters on several meshes"
FLAT_SHARDS = "FullyShardedDataParallel"
ZERO_OPTIMIZER = "ZeroRedundancyOptimizer"
META_MODEL = "preparing a sharded model that is still on the meta device"
LATE_SHARDING = "FSDP or DDP that run.prepare() has not seen"
EARLY_OPTIMIZER = "an optimizer from before fully_shard"
CONSTANT_LOSS = "a loss that does not come from the model"
ENDED_GROUP = "saving shards after destroy_process_group()"
LOCAL_FOLDER = "shards in a checkpoint folder that not all workers reach"
DIVIDED_STATE = "resuming with another number of workers, if each worker's optimizer has a state of its own"
FUNCTION_OPTION = "an option of a training, in a search without data"
FUNCTION_VIRTUAL = "a search of a function on the virtual clock"
FUNCTION_ULFM = "blocks of several ranks under --with-ft ulfm"
TRIAL_SERVER = "nnlo.init() with a parameter server, in a block of several ranks"
TRIAL_GROUP = "process_group in a block of several ranks"
TRIAL_COMM = "a communicator that does not come from trial.comm"
TRIAL_CHECKPOINT = "checkpoints outside trial.folder"
TRIAL_GPUS = "max_gpus within a trial"
TRIAL_SEARCH = "a search within a trial"


class Rule(NamedTuple):
    """A combination of one of `subjects`, one of `beside` if that has any, and none of `without`.

    Attributes:
        subjects: Terms, separated by " | "; so are `beside` and `without`.
        message: What is wrong, and the fix. It may name the {subject}, the {other} term and the value of any {option}.
        warns: Whether the run goes on. That is for an option without which the result is right.
    """

    subjects: str
    message: str
    beside: str = ""
    without: str = ""
    warns: bool = False


def _unread(subjects: str, reason: str, beside: str = "", without: str = "") -> Rule:
    return Rule(subjects, f"{{subject}} has no effect {reason}: drop it", beside, without, warns=True)


_TO_SPLIT = "leave out the mode, or in a custom loop give --mode split"
_FOR_PARTS = "{subject} is for the parts of a global batch: " + _TO_SPLIT
_CLASH = "{subject} does not go with {other}: drop one"
_LATE = "--staleness | --max-staleness | --delay-compensation"
_NOTHING_LATE = "{subject} has no effect with --synchronous, which applies no late update: drop one"
_OTHER_GRAPH = "{subject} has no effect with --graph {graph}: drop one of them"
_CLIP = "--clip-norm | --clip-value"
_SPLIT = "--train-split | --n-fold"
_FEEDBACK = "--error-feedback | --no-error-feedback"
_NO_PLAIN_MEAN = "--compress | --compress-down | --bucket-mib | --local-lr | --aggregate | --delay-compensation"
_NO_PLAIN_MEAN += " | --pipeline"
_SERVERS = "--n-servers {n_servers}: "
_LOST = "the model's forward() changes parameter '{parameter}', which %s would lose: train without it"
_CLOSURE = "optimizer '{optimizer}', which needs a closure, does not work"
_MANUAL = f"{MANUAL} does not work"
_OTHER_MODE = " in this mode: leave out the mode, or give --mode allreduce"

# fmt: off
RULES: Mapping[str, tuple[Rule, ...]] = {
    "Split batches": (
        Rule("--split-batches", beside=f"{SERVER} | {COLLECTIVE} | {GRAPH}", without="--mode allreduce",
             message="--split-batches: --mode {mode} does not take the steps of one process: drop one of them"),
        Rule("--split-batches", _CLASH, beside="--data-split", without="--data-split shared"),
        Rule("--split-batches", _CLASH, beside="--scale auto | --n-processes | --on-bad-file skip"),
        Rule(OWN_SHARDS,
             "--mode split (--split-batches) cuts each batch itself, and {fault}: let every rank yield the same "
             "batches, or drop that option"),
        Rule(NO_ROWS,
             "{flag} cuts batches along their first axis, and a batch of {samples} has an array of "
             "shape {shape}, {place}: put the samples first, or {way}"),
        Rule(TWO_READINGS, "{flag}: {doubt}: for rows, put the arrays in a dict; for samples, {way}"),
        Rule(UNKNOWN_SIZE,
             "mode='split' cuts ready batches along their first axis: state their size by nnlo.init(batch=)"),
        Rule(UNSPLIT_LOSS,
             "run.backward(): with mode='split', take each batch from a prepared loader or from run.split(); "
             "if you have kept the batch, name it by batch="),
        Rule(UNSPLIT_LOADER,
             "mode='split' cuts the batches of this loader only for training: write run.prepare(loader, "
             "train=True)"),
        Rule(NO_SPLIT, "run.split() cuts a global batch: give nnlo.init() mode='split'"),
        Rule("--gather-loss", _FOR_PARTS, without="--split-batches | --n-processes | --batch all | --micro-batch"),
        Rule("--collate-whole", _FOR_PARTS, without="--split-batches | --n-processes | --micro-batch"),
        Rule("--batch-shares", without="--split-batches",
             message="--batch-shares divides a global batch: " + _TO_SPLIT),
        Rule("--batch-shares auto", beside="--deterministic",
             message="--batch-shares auto depends on timing: list the shares, or drop --deterministic"),
        Rule(SHARE_COUNT, "--batch-shares has {shares} for {workers}: give one share for each worker"),
        Rule(DISTRIBUTED_SHARES,
             "batch_shares='auto' cannot tell work from waiting within {kind}: list the shares, such as [3, 3, 2, 2]"),
    ),
    "Samples of unequal size": (
        Rule("--sample-sizes | --shuffle-shards", _FOR_PARTS, without="--split-batches"),
        Rule("--sample-sizes", beside="--collate-whole",
             message="--collate-whole pads every part to the largest sample of the batch, so --sample-sizes would "
             "gain nothing: drop one"),
        Rule("--sample-sizes", beside="--batch-shares auto",
             message="--batch-shares auto would take a worker with large samples for a slow one: list the shares, or "
             "drop --sample-sizes"),
        Rule("--sample-sizes", beside=GENERATOR,
             message="--sample-sizes needs samples with indices, not a stream or ready batches: drop it"),
        Rule(OTHER_SIZES,
             "--sample-sizes differs between the ranks, which would then cut the batches differently: give every rank "
             "the sizes of all samples, in the order of the dataset"),
    ),
    "Micro-batches": (
        Rule("--fixed-micro-batches", _FOR_PARTS, without="--split-batches"),
        Rule("--fixed-micro-batches", "{subject} needs their size: give --micro-batch too", without="--micro-batch"),
        Rule("--micro-batch", beside=MANUAL,
             message=_MANUAL + " with --micro-batch, since it would step for each micro-batch: let the step return "
             "its loss, or use run.accumulate() in a custom loop"),
    ),
    "Modes": (
        Rule("--local-lr | --post-local-from", without="--sync-every",
             message="{subject} has no effect with --sync-every 1: give --sync-every 2 or more, or drop it"),
        Rule("--backup-workers", without="--synchronous",
             message="--backup-workers has no effect without --synchronous: add --synchronous, or drop "
             "--backup-workers"),
        Rule("--pipeline", _CLASH, beside="--delay-compensation | --backup-workers"),
        Rule("--hogwild", _CLASH, beside="--synchronous | --local-lr | --compress | --compress-down | --pipeline"),
        Rule("--hogwild", _CLASH, beside=_LATE),
        Rule("--hogwild", _CLASH, beside="--aggregate", without="--aggregate 1"),
        Rule("--aggregate", _NOTHING_LATE, beside="--synchronous", without="--aggregate 1"),
        Rule(_LATE, _NOTHING_LATE, beside="--synchronous"),
        Rule("--elastic-lr | --elastic-momentum", beside="--worker-optimizer",
             message="{subject} is for --worker-optimizer sgd, not {worker_optimizer}: give --worker-optimizer-params, "
             "or drop it"),
        Rule("--nesterov-outer", without="--outer-momentum",
             message="--nesterov-outer needs --outer-momentum: give a momentum above 0, or drop it"),
        Rule("--rand-zero", beside="--zero", without="--zero random",
             message="--rand-zero is --zero random: drop it, or --zero {zero}"),
        Rule("--graph-p | --graph-attempts | --graph-seed | --graph-count", _OTHER_GRAPH, without="--graph random"),
        Rule("--graph-file", _OTHER_GRAPH, without="--graph file"),
        Rule("--graph file", without="--graph-file",
             message="--graph file needs --graph-file EDGES.txt: a line for each edge, such as 0 1"),
        Rule(_CLIP, without=OPTIMIZER,
             message="--clip-norm, --clip-value are not read by --mode {mode}, which has no --optimizer: drop them"),
        Rule(_CLIP, without=GRADIENTS,
             message="--clip-norm, --clip-value are for gradients; --mode {mode} does not give its optimizer "
             "gradients: drop them"),
        _unread("--scale auto", "with {other}",
                beside=f"{GRAPH} | --mode dana | --hogwild | --elastic-momentum | --batch all"),
        _unread("--epochs", "with --rounds", beside="--rounds"),
    ),
    "Compression": (
        Rule(_FEEDBACK, without="--compress",
             message="--error-feedback has no effect without --compress: name a codec, or drop it"),
        Rule("--error-feedback", beside="--mode easgd",
             message="--error-feedback: --mode easgd sends the difference between worker and centre, so the next "
             "exchange already includes what compression left out: drop it"),
        Rule(_FEEDBACK, beside="--mode choco",
             message="--error-feedback does not apply to --mode choco, which keeps what is left out: drop it"),
        Rule("--bucket-mib", beside="--sync-every",
             message="--bucket-mib has no effect with --sync-every {sync_every}: drop one of them"),
        Rule("--bucket-mib", beside="--error-feedback",
             message="--bucket-mib has no effect with --error-feedback: drop one of them"),
        Rule("--bucket-mib", beside="--compress", without="--compress fp16 | --compress bf16",
             message="--bucket-mib has no effect with --compress {compress}: drop one of them"),
    ),
    "Ranks and devices": (
        Rule(UNSYNCED_NORMS, "--sync-batchnorm needs workers that meet at each layer: {fixes}"),
        Rule("--n-servers", without=SERVER,
             message="--n-servers {n_servers}: the workers of --mode {mode} exchange among themselves: drop it"),
        Rule("--n-masters", without=SERVER,
             message="--n-masters {n_masters}: the workers of --mode {mode} exchange among themselves: drop it"),
        Rule("--master-trains", beside=SERVER,
             message="--master-trains: in --mode {mode}, rank 0 is a parameter server: drop it, or choose a mode whose "
             "workers exchange among themselves, such as allreduce"),
        Rule("--n-servers", _CLASH, beside="--n-masters"),
        Rule("--team-backend", without="--n-processes",
             message="--team-backend {team_backend} has no effect with --n-processes 1: drop it"),
        Rule("--team-backend", beside=VIRTUAL,
             message="--team-backend {team_backend} is for ranks in processes of their own: drop it here"),
        Rule("--collective-backend", without=COLLECTIVE,
             message="--collective-backend {collective_backend} has no effect unless the workers exchange by "
             "collectives, as in allreduce: drop it"),
        Rule("--on-bad-file skip", beside="--n-processes",
             message="--on-bad-file skip is for workers of one rank: drop it, or --n-processes"),
        Rule("--hogwild", "--hogwild works with only one master: drop --n-masters, or --hogwild", beside="--n-masters"),
        Rule("--hogwild", without=SHARED_MEMORY,
             message="--hogwild needs all ranks on one host, in shared memory: start the job on one host, or drop "
             "--hogwild"),
        Rule("--hogwild", beside=GPU,
             message="--hogwild computes with weights in the host's memory: give --device cpu, or drop --hogwild"),
        Rule("--max-gpus | --master-gpu", beside="--device cpu",
             message="{subject} has no effect with --device cpu: drop one of them"),
        _unread("--transport | --wait", "with {other}", beside=f"{ONE_PROCESS} | {VIRTUAL}"),
        _unread("--on-worker-loss | --min-workers", "in one process", beside=ONE_PROCESS),
    ),
    "Several servers": (
        Rule("--n-servers", beside=UNSLICEABLE,
             message="--n-servers {n_servers} does not go with {slicing_conflict}: drop one"),
        Rule("--n-servers", beside=GPU_MASTER,
             message=_SERVERS + "servers step their slices on CPUs: drop --master-gpu, or give one server"),
        Rule("--n-servers", beside=SENT_MUTATION,
             message=_SERVERS + "the model's forward() changes parameter '{parameter}', which servers would lose: "
             "drop it"),
        Rule("--n-servers", beside=CONSTRAINTS,
             message=_SERVERS + "servers cannot apply the Keras model's constraints to their slices: give one server, "
             "or --mode easgd"),
        Rule("--n-servers", beside=WHOLE_UPDATES,
             message=_SERVERS + "the updates of this --compress cannot be cut into slices: choose another codec, or "
             "one server"),
        Rule("--n-servers", beside=WHOLE_REPLIES,
             message=_SERVERS + "in synchronous steps, this --compress-down needs all weights at once: choose fp16, "
             "bf16, sign or bins, or give --no-synchronous"),
        Rule("--n-servers", beside=KERAS_OPTIMIZER,
             message=_SERVERS + "a Keras optimizer keeps one state for the whole model, which nnlo cannot divide among "
             "servers: name one of torch's, as with --optimizer adam, or use one server"),
        Rule("--n-servers", beside=WHOLE_STATE,
             message=_SERVERS + "optimizer '{optimizer}' may need all parameters at once, since {obstacle}: name one "
             "of torch's, as with --optimizer adam, or use one server"),
    ),
    "Data": (
        Rule(_SPLIT, "{subject} validates on a part of the training data: drop it or --val-data", beside="--val-data"),
        Rule("--val-features-name | --val-labels-name | --val-sample-weights-name", beside="--train-split",
             message="--train-split validates on a part of the training data: drop it or {subject}"),
        Rule(f"{_SPLIT} | --preload-data | --data-split | --classes | --on-bad-file skip", beside=GENERATOR,
             message="{subject} does not apply: generate_data() of {data_class} makes its own batches: drop it, or "
             "override load_data() instead"),
        Rule("--shuffle-buffer | --shuffle-shards | --on-bad-file skip", beside=DATASET,
             message="{subject} is for files, and the training data are a dataset: drop it"),
        Rule(f"{_SPLIT} | --data-split | --classes | --batch all", beside=SAMPLER,
             message="{subject} and the {sampler} both choose the samples to train on: drop one"),
        Rule("--no-shuffle", _CLASH, beside=f"--shuffle-buffer | --shuffle-shards | {SHUFFLING_LOADER} | {SAMPLER}"),
        _unread(f"{SHUFFLE} | --no-shuffle", "on a DataLoader or a generator, which has its own order",
                beside=OWN_ORDER),
        Rule("--drop-last", _CLASH, beside="--batch all"),
        Rule("--drop-last", beside=f"{OWN_ORDER} | {GENERATOR} | {SAMPLER}",
             message="--drop-last is for files, arrays and map-style datasets: drop it, and let your DataLoader or "
             "generator leave out the last batch"),
        Rule("--cycle-data", beside=SERVER,
             message="--cycle-data is for workers that exchange by collectives, and --mode {mode} has a parameter "
             "server: drop it, or give --mode allreduce or local"),
        Rule("--cycle-data", beside=GRAPH,
             message="--cycle-data has no effect in --mode {mode}, whose nodes always cycle their data: drop it"),
        Rule("--cycle-data", _CLASH, beside="--split-batches | --batch all"),
        Rule("--sample-weights-name", without=TRAINING_FILES,
             message="--sample-weights-name names a dataset in HDF5 files, and no such paths are given: give "
             "sample_weights to fit(), or sample_weights_name to H5Data"),
        Rule("--feature-columns | --label-columns", without=f"{FILES} | {ARRAYS}",
             message="{subject} is for HDF5 files and tables, and none are given: drop it, or give it to H5Data"),
        Rule("--sample-axis", without=FILES,
             message="{subject} is for HDF5 files, and no such paths are given: drop it, or give it to H5Data"),
        _unread("--features-name | --labels-name", "on a nnlo.Data that reads files",
                without=f"{FILES} | {DATASET} | {GENERATOR}"),
        _unread("--preload-data | --read-threads | --cache-data | --copy-command",
                "unless the data are given as paths of files", without=FILES),
        _unread("--shuffle-buffer | --shuffle-shards", "on the batches of a generator", beside=GENERATOR),
        _unread("--pairwise", "without validation data", without=VALIDATION),
        Rule("--validation-freq", beside="--validate-every", without="--validation-freq 1 | --validate-every 0",
             message="--validation-freq counts epochs, and --validate-every counts batches: drop one"),
        _unread("--min-delta", "without --early-stopping", without="--early-stopping"),
        Rule(f"--validate-every | --validation-freq | {VALIDATION_STEP}", without=VALIDATION, warns=True,
             message="{subject} is given, and there is nothing to validate on: give validation data, or drop it"),
    ),
    "Steps and optimizers": (
        Rule("--warmup-steps", beside="--warmup",
             message="--warmup-steps and --warmup both set the warm-up: drop one, or give --warmup 0"),
        Rule("--scheduler-interval step", without=SCHEDULER,
             message="--scheduler-interval step has no effect without a scheduler: give a scheduler, or drop it"),
        Rule(SUMMED_LOSS, beside=AVERAGING,
             message="loss '{loss}' is a sum, and gradients are averaged: give it reduction='mean'"),
        Rule(GROUPS, without=TORCH_OPTIMIZER,
             message="the model has param_groups(), and this --mode has no torch optimizer to use them"),
        Rule(MUTATION, _LOST % "{other}", beside="--n-processes | --local-lr"),
        Rule(MUTATION, _LOST % "this --mode", beside=LOSES_MUTATION),
        Rule("--compile", "--compile does not work with Keras models: drop it", beside=KERAS),
        Rule("--compile", beside=MANUAL,
             message="--compile does not work with a step that calls the optimizers: drop it, and torch.compile() "
             "the model's parts"),
        Rule(MANUAL, _MANUAL + " with --n-processes: drop it", beside="--n-processes"),
        Rule(MANUAL, _MANUAL + " with --amp: drop it, and use torch.autocast in the step", beside="--amp"),
        Rule(MANUAL, beside="--batch all",
             message=_MANUAL + " with --batch all, which takes micro-batches: give the number of samples"),
        Rule(MANUAL, _MANUAL + " with param_groups(): move the groups into get_optimizer()", beside=GROUPS),
        Rule(MANUAL, without=f"{ALLREDUCE} | {WORKER_OPTIMIZER}",
             message=_MANUAL + _OTHER_MODE + ", easgd or local"),
        Rule(MANUAL, _MANUAL + " with {other}: drop it", beside=_NO_PLAIN_MEAN, without=WORKER_OPTIMIZER),
        Rule(MANUAL, beside="--sync-every", without=WORKER_OPTIMIZER,
             message=_MANUAL + " with --sync-every in this mode: drop it, or give --mode local"),
        Rule(MANUAL, beside=SAMPLES, without=WORKER_OPTIMIZER,
             message=_MANUAL + " with 'samples' in its result, which comes after the gradients are averaged: drop "
             "'samples', or give --mode local"),
        Rule(CLOSURE, _CLOSURE + " with parameter servers: drop --n-servers, and give --mode allreduce",
             beside="--n-servers"),
        Rule(CLOSURE, _CLOSURE + _OTHER_MODE, without=ALLREDUCE),
        Rule(CLOSURE, _CLOSURE + " with {other}: drop it", beside=_NO_PLAIN_MEAN),
        Rule(CLOSURE, _CLOSURE + " with {other}: drop it", beside="--cycle-data"),
        Rule(CLOSURE, _CLOSURE + " with --n-processes: drop it, and start more workers", beside="--n-processes"),
        Rule(CLOSURE, _CLOSURE + " with {other}, since it needs the true gradient: drop {other}", beside=_CLIP),
        Rule(CLOSURE, _CLOSURE + " with {other}: choose another optimizer", beside=MUTATION),
        Rule("--batch all", "--batch all does not work" + _OTHER_MODE, without=ALLREDUCE),
        Rule("--batch all", beside=f"{_NO_PLAIN_MEAN} | --sync-every | --on-bad-file skip",
             message="--batch all does not work with {other}: drop it"),
    ),
    "Files and checkpoints": (
        Rule("--checkpoint-every | --keep-best", without="--checkpoint",
             message="{subject} is for --checkpoint: name a folder there, or drop it"),
        Rule("--restore auto", without="--checkpoint",
             message="--restore auto looks into the folder of --checkpoint: give --checkpoint, or name the folder to "
             "restore"),
        _unread("--checkpoint-interval | --keep", "without --checkpoint", without="--checkpoint"),
        Rule("--record", "--record and --replay are for two runs: drop one of them", beside="--replay"),
        Rule("--record | --replay", "{subject} works with only one master: drop --n-masters", beside="--n-masters"),
        Rule("--record | --replay", beside="--hogwild",
             message="{subject} does not work with --hogwild, which keeps no order: drop one of them"),
        Rule("--report | --timeline | --export", without=FOLDER,
             message="{subject} needs a folder to write to: give --output"),
        _unread("--save-trainable-only", "without --output", without=FOLDER),
        _unread("--trial-name", "without --output", without=f"{FOLDER} | --tensorboard | --track"),
    ),
    "A custom training loop": (
        Rule(FIT_OPTION, "nnlo.init() has no option {option}: {fix}"),
        Rule(BEST_WEIGHTS,
             "the run cannot end with its best weights, since {fault}: give nnlo.init() restore_best_weights=False, "
             "and call run.save() when the model improves"),
        Rule(LOOP_ACCUMULATION, "sync_every: in a loop, give micro_batch for run.accumulate(), or use run.no_sync()"),
        Rule(IDLE_RANK, "master_trains=False: in this mode, a custom loop runs on every rank: drop it"),
        Rule(VIRTUAL_LOOP, "comm: a custom loop needs a process for each worker: use mpirun, or nnlo.fit"),
        Rule(UNKNOWN_OBJECT,
             "run.prepare() takes models, optimizers, DataLoaders, random generators and objects with state_dict() and "
             "load_state_dict(), not a {kind}: {fix}"),
        Rule(KERAS_LOOP, "run.prepare() takes torch models: train a Keras model with nnlo.fit"),
        Rule(WRAPPED_MODEL, "nnlo distributes the model itself: give model.module, without {kind}"),
        Rule(PLAIN_TENSOR, "run.prepare(): an optimizer holds a plain tensor: make it an nn.Parameter"),
        Rule(OWN_ITERATOR,
             "the {loader} does not yield one batch for each batch of its batch sampler, so nnlo cannot shard it: "
             "prepare a plain DataLoader, and wrap the prepared loader"),
        Rule(OTHER_SPLIT,
             "data_split={split} divides the samples of the first loader, which has to shuffle or go in order: drop "
             "it"),
        Rule(NO_MODEL, "training begins: first give run.prepare() a model and its optimizer"),
        Rule(NO_OPTIMIZER, "mode='{mode}' needs an optimizer: give run.prepare() one, or choose allreduce"),
        Rule(OWN_STEPS,
             "mode='{mode}' takes steps of its own, and only the learning rate from the optimizer: prepare a "
             "torch.optim.SGD with one group and without momentum or weight decay"),
        Rule(SEVERAL_OPTIMIZERS,
             "mode='{mode}' works with one optimizer: join them as parameter groups, or choose allreduce, local or "
             "easgd"),
        Rule(STEP_CLOSURE, "optimizer.step(): mode='{mode}' takes no closure: choose allreduce, local or easgd"),
        Rule(EXTRA_STEP,
             "optimizer.step(): mode='{mode}' takes one step after run.backward(), before the next batch: choose "
             "allreduce"),
        Rule(LATE_PARAMETERS,
             "mode='{mode}' exchanges only the parameters that an optimizer had, unfrozen, at run.prepare(): give "
             "the optimizer all parameters, and freeze some after that call; or choose allreduce without compress"),
        Rule(LATE_LOAD,
             "mode='{mode}' loses the weights that run.load() gives during the training: load them before it, or "
             "choose allreduce"),
        Rule(OWN_BACKWARD, "the loop calls loss.backward() itself: call run.backward(loss) instead"),
        Rule(STEP_IN_BACKWARD,
             "optimizer.step(): within the backward pass, gradients are not averaged yet: step after run.backward()"),
        Rule(UNSYNCED_STEP,
             "optimizer.step(): its gradients are not averaged yet: call the last run.backward() before it outside "
             "run.no_sync()"),
        Rule(UNPREPARED_STEP,
             "a {kind} steps a prepared model, but was not prepared itself: give it to run.prepare() too"),
        Rule(UNEVEN_MEETING,
             "a worker {call} within a pass over the training data, of which the workers of mode='{mode}' get "
             "unequal shards: move the call after the pass, call run.log() there, or count steps with run.steps()"),
        Rule(MEETING_IN_STEP,
             "a worker {call} within a step, and the workers of mode='{mode}' can run a collective only between "
             "steps: call run.log() there, or choose allreduce"),
        Rule(ENDED,
             "{call}: training has ended with run.finish(), run.epochs() or run.steps(): give all but the last of "
             "these loops finish=False"),
        Rule(RANGE_RESUME,
             "restore: to resume, write `for epoch in run.epochs(n)` or `for step in run.steps(n)` instead of "
             "range(n)"),
        Rule(OTHER_CHECKPOINT, "restore: {folder} is not from a loop with nnlo.init(): name another folder"),
        Rule(OTHER_OBJECTS,
             "restore: the saved run prepared {saved} where this run has {prepared}: prepare the same objects, or "
             "train without restore="),
        Rule(OTHER_GROUPS,
             "restore: the saved run had given the optimizer parameters of another model: give them to it before "
             "run.prepare(), and train anew"),
    ),
    "Models that torch distributes": (
        Rule(BAD_BACKEND,
             "process_group={backend}: {reason}: give True, or a backend of your torch in the form 'gloo' or "
             "'cpu:gloo,cuda:nccl'"),
        Rule(OTHER_BACKEND,
             "process_group={backend}, but your script has started a group with {present}: drop init_process_group(), "
             "or give process_group=True"),
        Rule(NO_GROUP, "process_group={value}: {reason}: give each worker a GPU of its own, or device='cpu'"),
        Rule(OTHER_GROUP,
             "the process group or mesh has {ranks} ranks, and the run {workers} workers: let "
             "nnlo.init(process_group=True) start the group, and distribute the model over all of it"),
        Rule(DISTRIBUTED_MODE, "{kind} averages the gradients of each step, and mode='{mode}' does not: drop one"),
        Rule(DISTRIBUTED_CODEC, "with {kind}, torch sends the gradients, so no codec applies: drop compress"),
        Rule(DISTRIBUTED_LOSS,
             "with {kind}, the job cannot go on without a lost worker: drop on_worker_loss, and let nnlo supervise "
             "restart it"),
        Rule(SHARDED_FIT,
             "the model is sharded, as by fully_shard (FSDP): run it in a loop with nnlo.init(process_group=True), "
             "or give the whole model"),
        Rule(WHOLE_WEIGHTS,
             "{user} needs the whole model on one rank, and this model is sharded: evaluate in your loop, and call "
             "run.save(model, path) there"),
        Rule(TENSOR_PARALLEL,
             "'{name}' is distributed by tensor parallelism, whose ranks would need the same batch: use fully_shard "
             "alone"),
        Rule(SEVERAL_MESHES, "'{name}' lies on a second mesh: give all calls of fully_shard the same mesh"),
        Rule(FLAT_SHARDS, "run.prepare() does not take FullyShardedDataParallel: use fully_shard"),
        Rule(ZERO_OPTIMIZER,
             "run.prepare() does not take a ZeroRedundancyOptimizer: use fully_shard, which shards the state of a "
             "plain optimizer"),
        Rule(META_MODEL,
             "'{name}' is on the meta device: call model.to_empty(device=run.device) after fully_shard, and then "
             "run.load(model, path) or your initialisation"),
        Rule(LATE_SHARDING,
             "run.prepare() has got the model without fully_shard or DistributedDataParallel: apply these first, "
             "and prepare the result"),
        Rule(EARLY_OPTIMIZER, "the optimizer has parameters that no model uses: create it after fully_shard"),
        Rule(CONSTANT_LOSS,
             "run.backward(): torch waits for this worker's backward pass through the model: to leave a batch out, "
             "give its real loss with samples=0"),
        Rule(ENDED_GROUP, "{path} needs the shards of all workers: call run.finish() before destroy_process_group()"),
        Rule(LOCAL_FOLDER,
             "checkpoint='{folder}': each worker writes its own shard, and not all see this folder: name a folder on "
             "a shared file system"),
        Rule(DIVIDED_STATE,
             "restore: each worker's optimizer has a state of its own, which cannot be divided anew: resume with "
             "{workers} workers"),
    ),
    "A search of a function": (
        Rule(FUNCTION_OPTION,
             "without data, search() trains nothing itself, so {option} has no effect: use it within your function"),
        Rule(FUNCTION_VIRTUAL, "comm: a function needs real ranks: give the VirtualWorld to nnlo.fit() within it"),
        Rule(FUNCTION_ULFM, "a function cannot go on without a rank of its block: start the job without --with-ft"),
        Rule(TRIAL_SERVER,
             "with mode='{mode}', a parameter server would end its script, so it cannot be in a trial: choose a mode "
             "without a server, such as allreduce or local, or use nnlo.fit()"),
        Rule(TRIAL_GROUP,
             "the collectives of torch.distributed cannot be ended when a trial fails: drop process_group, and "
             "prepare the plain model"),
        Rule(TRIAL_COMM, "comm: within a trial, other ranks are busy with their own trials: drop it, or give "
             "trial.comm"),
        Rule(TRIAL_CHECKPOINT,
             "checkpoint='{folder}': a trial could go on from another trial's weights: give a folder within "
             "trial.folder"),
        Rule(TRIAL_GPUS, "max_gpus: the search divides the GPUs among its trials: give it to nnlo.search()"),
        Rule(TRIAL_SEARCH, "nnlo.search() is called within a trial: put all parameters into one space"),
    ),
}
# fmt: on


def describe_option(name: str, value: Any, default: Any) -> Facts:
    """The facts about one option, whose `name` has underscores."""
    flag = name.replace("_", "-")
    text = "function" if callable(value) else str(value)
    is_given = value != default and text.lower() != str(default).lower()
    return {
        name: text,
        f"--{flag}": is_given and value is not False,
        f"--no-{flag}": is_given and value is False,
        f"--{flag} {text}": True,
    }


class Conflict(NamedTuple):
    """A rule that applies, with the terms of its `subjects` and of its `beside` that hold."""

    rule: Rule
    subject: str
    other: str


def find_conflicts(facts: Facts) -> Iterator[Conflict]:
    """Yield the rules that refuse these facts or warn of them, in the order of the table."""
    for subject, rule in _list_subjects():
        if not facts.get(subject):
            continue
        others = [term for term in split_terms(rule.beside) if facts.get(term)] if rule.beside else [""]
        if others and all(_is_ruled_out(term, facts) for term in split_terms(rule.without)):
            yield Conflict(rule, subject, others[0])


def check_rules(facts: Facts) -> list[str]:
    """Raises OptionsError for the first rule that refuses these facts; returns the warnings."""
    warnings = []
    for rule, subject, other in find_conflicts(facts):
        message = rule.message.format_map({**facts, "subject": subject, "other": other})
        if not rule.warns:
            raise OptionsError(message)
        warnings.append(message)
    return warnings


@cache
def _list_subjects() -> list[tuple[str, Rule]]:
    """Each subject of each rule. It is kept, since every object of options checks all rules."""
    return [(subject, rule) for rules in RULES.values() for rule in rules for subject in split_terms(rule.subjects)]


def refuse(situation: str, **values: Any) -> NoReturn:
    """Raise the OptionsError of the rule for a situation, whose message names these values."""
    rule = next(rule for rules in RULES.values() for rule in rules if rule.subjects == situation)
    raise OptionsError(rule.message.format_map(values))


def split_terms(terms: str) -> list[str]:
    """The terms in a field of a `Rule`."""
    return terms.split(" | ") if terms else []


def _is_ruled_out(term: str, facts: Facts) -> bool:
    """Whether a term is known not to hold; an option that is known has none of its other values."""
    is_known = term in facts or (term.partition(" ")[0] in facts and term.startswith("--"))
    return is_known and not facts.get(term)
