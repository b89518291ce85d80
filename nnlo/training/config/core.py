"""The options of a training: their flags, YAML keys and entries in the history."""

from __future__ import annotations

from collections import ChainMap
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

from nnlo.algos import MODES
from nnlo.comm.base import TRANSPORTS, WAITS
from nnlo.data.prepare import preparers
from nnlo.errors import OptionsError
from nnlo.model import AMP, ready_made
from nnlo.model.scores.threshold import THRESHOLDS
from nnlo.optim import OPTIMIZERS, SCHEDULES
from nnlo.optim.spec import GivenOptimizer
from nnlo.options import Options, fields_of, flag_of, option

_LOG_LEVELS = ("debug", "info", "warning", "warn", "error")

#: The default mode, in which the workers share each batch; see `nnlo.training.default_mode`.
SPLIT_MODE = "split"
#: The mode of a run that has no mode, and whose workers cannot share each batch.
DOWNPOUR = "downpour"


class _ModeChoices(list[str]):
    """The modes that the help lists. Every name in `MODES` is accepted, also NNLO's "sgd"."""

    def __contains__(self, name: object) -> bool:
        return name in MODES


@dataclass(frozen=True, kw_only=True)
class ModelArguments(Options):
    """Model"""

    model: str = option(
        "mnist",
        help=f"a ready-made model ({', '.join(ready_made())}), a .py file that defines get_model(), or a Keras model "
        "as .json, .keras or .h5",
    )
    model_params: dict[str, Any] = option(
        {}, help="arguments for the model's get_model(), as key=value,key=value or a JSON object", metavar="K=V,..."
    )
    loss: str = option(
        "categorical_crossentropy",
        help="the loss: a Keras name, a class from torch.nn with or without the suffix Loss, or module:function",
    )
    metrics: tuple[str, ...] = option(
        (),
        help="metrics to record besides the loss, by name or as module:function (default acc for classification)",
        metavar="NAME,...",
    )
    output_kind: str | None = option(
        None,
        help="what the model returns, for metrics such as acc and auc beside a loss function or a step of your own "
        "(default: nnlo tries the model with random weights)",
        choices=lambda: THRESHOLDS,
        metavar="KIND",
    )
    class_axis: int | None = option(
        None,
        help="the axis of the output that has the classes, 1 or -1, for metrics such as acc and f1 beside a loss of "
        "your own or the model's (default: the one that the labels of a first batch fit, or else 1)",
        metavar="AXIS",
    )

    def check(self) -> None:
        if self.class_axis not in (None, 1, -1):
            raise OptionsError(f"--class-axis must be 1, or -1 for the last axis, not {self.class_axis}")

    def recorded(self) -> dict[str, Any]:
        unset = [name for name in ("output_kind", "class_axis") if getattr(self, name) is None]
        return {name: value for name, value in super().recorded().items() if name not in unset}


@dataclass(frozen=True, kw_only=True)
class DataArguments(Options):
    """Data"""

    data: str | None = option(
        None,
        help="a ready-made data set: digits, which is included, or one prepared with GetData",
        choices=lambda: preparers,
        metavar="SET",
    )
    train_data: Path | None = option(
        None,
        help="the training data: HDF5 files, a folder, a glob, or a text file that lists them (default MNIST if "
        "GetData has prepared it, otherwise scikit-learn's handwritten digits)",
        metavar="FILES",
        several=True,
    )
    val_data: Path | None = option(None, help="the validation data, in the same forms", metavar="FILES", several=True)
    features_name: str = option(
        "features",
        help="the features' dataset or group in each file, or key in samples; a,b for two",
        metavar="NAME",
        or_list=True,
    )
    labels_name: str = option(
        "labels", help="the labels' dataset or group in each file, or key in samples", metavar="NAME", or_list=True
    )
    val_features_name: str | None = option(
        None,
        help="the name of the features in the validation data, if it differs; without --val-data, they are read from "
        "the training files",
        metavar="NAME",
        or_list=True,
    )
    val_labels_name: str | None = option(None, help="the same for the labels", metavar="NAME", or_list=True)
    class_weights: tuple[str, ...] = option(
        (),
        help="weights of the classes in the loss and the metrics: a number for each class, CLASS=WEIGHT for the "
        "classes whose weight is not 1, or balanced to give all classes of the training data the same total weight",
        metavar="balanced|W0,W1,...",
    )
    ignore_label: int | None = option(
        None, help="leave labels of this value out of the loss and the metrics", metavar="N"
    )
    batch: int | Literal["all"] = option(
        100,
        help="samples per batch, or in a named --mode, per batch and worker; all: all training samples",
        metavar="N",
        at_least=1,
    )
    val_batch: int | None = option(
        None,
        help="samples per batch in validation and tests (default --batch)",
        metavar="N",
        at_least=1,
    )
    shuffle: bool | None = option(
        None,
        help="give arrays, datasets and files a new order in each epoch (the default); --no-shuffle keeps their order",
    )
    shuffle_buffer: int | None = option(
        None,
        help="number of samples to shuffle together (default all if they fit into 256 MiB, else 32 MiB of them, or up "
        "to 512 MiB for large chunks or files, or for long reads with split batches); a worker holds up to twice "
        "as many",
        metavar="N",
        at_least=1,
    )
    shuffle_shards: int | None = option(
        None,
        help="with split batches, number of shards of the shuffle buffer; up to this many workers read the files "
        "about once in an epoch (default at most 16)",
        metavar="N",
        at_least=1,
    )
    drop_last: bool = option(
        False, help="drop the last incomplete batch of each training epoch; validation keeps all samples"
    )
    cycle_data: bool = option(
        False,
        help="in allreduce and local, every worker takes --sync-every batches in every round, and begins its shard "
        "again when it runs out, as in the graph modes",
    )

    def check(self) -> None:
        for name in ("train_data", "val_data"):
            if self.data is not None and getattr(self, name) is not None:
                raise OptionsError(f"--data {self.data} has files of its own: drop it, or {flag_of(name)}")

    def recorded(self) -> dict[str, Any]:
        recorded = super().recorded()
        if self.shuffle is not False:
            del recorded["shuffle"]
        for name in ("drop_last", "cycle_data"):
            if not recorded[name]:
                del recorded[name]
        for name in ("val_features_name", "val_labels_name", "val_batch", "shuffle_shards"):
            if recorded[name] is None:
                del recorded[name]
        return recorded


@dataclass(frozen=True, kw_only=True)
class TrainingArguments(Options):
    """Training"""

    epochs: int = option(10, help="passes over the training data", metavar="N", at_least=1)
    rounds: int | None = option(
        None,
        help="train for this number of weight updates instead of --epochs; in modes without a master, for this "
        "number of exchanges",
        metavar="N",
        at_least=1,
    )
    validate_every: int | None = option(
        None,
        help="also validate after every N batches, not only at the end of each epoch; 0 turns validation off",
        metavar="N",
        at_least=0,
    )
    validation_freq: int | None = option(
        None,
        help="validate only after every N epochs, and after the last (default 1)",
        metavar="N",
        at_least=1,
    )
    early_stopping: str | None = option(
        None,
        help="stop when a metric no longer improves: 'val_loss,<,4' stops after 4 validations without a new best; "
        "with ~<, the mean of the last 4 must beat that of the 4 before",
        metavar="RULE",
    )
    min_delta: float | None = option(
        None,
        help="for --early-stopping, a metric improves only if it gets better by more than this amount (default 0)",
        metavar="AMOUNT",
        at_least=0,
    )
    restore_best_weights: bool | None = option(
        None,
        help="end with the best weights instead of the last, by the metric that is watched for saving or "
        "early stopping, else by val_loss; a search ranks each trial by its best epoch (default with early stopping)",
    )
    target_metric: str | None = option(
        None, help="stop when a metric reaches a value, as metric,comparison,value: 'val_acc,>,0.97'", metavar="RULE"
    )
    amp: str | None = option(
        None, help="use mixed precision: run the model in this type", choices=lambda: AMP, metavar="TYPE"
    )
    model_accuracy: bool = option(
        False, help="after each epoch and at each validation, also evaluate the weights on all training samples"
    )
    worker_accuracy: bool = option(
        False, help="at the end of the run, evaluate each worker's last weights on its share of the training samples"
    )
    max_bad_updates: int = option(
        10,
        help="end the job after this number of consecutive updates with inf or nan",
        metavar="N",
        at_least=1,
    )
    seed: int = option(0, help="seed for all random numbers", metavar="N", at_least=0)
    mode: str = option(
        SPLIT_MODE,
        help="how ranks exchange updates. In split, the workers share each batch and take the steps of one "
        "process. Try local on a slow network, or downpour if workers stall",
        choices=lambda: _ModeChoices(sorted([*MODES, SPLIT_MODE])),
    )
    wait: str = option(
        "sleep",
        help="how idle ranks wait: sleep frees their cores; spin reacts faster, but needs a core for every rank",
        choices=lambda: WAITS,
    )
    transport: str = option(
        "auto",
        help="how ranks on the same host exchange updates: as messages through shared memory (shm) or MPI (mpi), or in "
        "the fastest way that is possible (auto), in which workers may update shared weights themselves; "
        "ranks on different hosts always use MPI",
        choices=lambda: TRANSPORTS,
        metavar="HOW",
    )

    def recorded(self) -> dict[str, Any]:
        optional = ("restore_best_weights", "validation_freq", "min_delta")
        return {name: value for name, value in super().recorded().items() if value or name not in optional}


@dataclass(frozen=True, kw_only=True)
class OptimizerArguments(Options):
    """Optimizer"""

    optimizer: GivenOptimizer = option(
        "adam",
        help="the optimizer; muon and other classes of torch.optim work too. get_optimizer is the model's own, and the "
        "default if there is one",
        choices=lambda: OPTIMIZERS,
        or_function=True,
    )
    lr: float | None = option(
        None,
        help="learning rate (default the model's, otherwise torch's; 0.01 for sgd, momentum and nesterov; for sgd, "
        "0.001 in --mode sign and 0.0005 in --mode vote)",
        metavar="RATE",
        at_least=0,
        also="learning_rate",
    )
    momentum: float | None = option(None, help="momentum, for optimizers that support it", metavar="FACTOR", at_least=0)
    weight_decay: float | None = option(
        None, help="weight decay of the optimizer (default torch's)", metavar="FACTOR", at_least=0
    )
    clip_norm: float | None = option(
        None, help="scale gradients with a larger norm down to this norm", metavar="LENGTH", above=0
    )
    clip_value: float | None = option(
        None, help="limit each element of a gradient to the range from -SIZE to SIZE", metavar="SIZE", above=0
    )
    optimizer_params: dict[str, Any] = option(
        {}, help="other settings of the optimizer, as key=value,key=value or a JSON object", metavar="K=V,..."
    )
    fused: bool = option(
        True, help="use torch's fused optimizer step; it is faster, and differs from the plain step in the last bits"
    )


@dataclass(frozen=True, kw_only=True)
class ScheduleArguments(Options):
    """Learning rate"""

    schedule: str = option(
        "constant",
        help="how the learning rate changes over the epochs",
        choices=lambda: SCHEDULES,
    )
    schedule_params: dict[str, Any] = option(
        {},
        help="parameters of the schedule, as key=value,key=value: every (epochs) and by (factor) for step; by for "
        "exponential; end (final learning rate as a fraction of its initial value) for cosine, linear and log; by, "
        "patience (epochs) and min_lr for plateau",
        metavar="K=V,...",
    )
    warmup: float = option(
        0.0,
        help="number of epochs in which the learning rate rises from 0, before the schedule starts",
        metavar="EPOCHS",
        at_least=0,
    )
    warmup_steps: float | None = option(
        None,
        help="the warm-up as a number of steps, or below 1 as a share of all steps, as in transformers",
        metavar="N",
        at_least=0,
    )
    scale: str | None = option(
        None,
        help="auto: fit the learning rate, its warm-up and how updates are combined to the number of workers, for 3 "
        "workers or more; off: change nothing (default auto; your own learning rate, scheduler or get_optimizer is "
        "kept; steps never become synchronous)",
        choices=lambda: ("auto", "off"),
    )
    scheduler_interval: str | None = option(
        None,
        help="step the scheduler after each epoch, or after each update (default: as its class or length says)",
        choices=lambda: ("epoch", "step"),
    )
    ema: float | None = option(
        None,
        help="validate and save an exponential moving average of the weights, with this decay per update",
        metavar="DECAY",
        at_least=0,
        below=1,
    )


@dataclass(frozen=True, kw_only=True)
class OutputArguments(Options):
    """Output"""

    output: Path = option(Path("."), help="folder for the output files", metavar="DIR")
    trial_name: str | None = option(
        None,
        help="name of the run, which follows the model's name in the names of output files (default a time stamp)",
        metavar="NAME",
    )
    overwrite: bool = option(False, help="replace existing output files")
    dry_run: bool = option(
        False, help="show the ranks, their data, messages and memory after two updates per worker, then exit"
    )
    save_model: bool = option(True, help="save the trained weights")
    save_trainable_only: bool = option(
        False, help="leave frozen parameters and buffers that did not change out of the saved weights, as for LoRA"
    )
    report: bool = option(False, help="also write a report of the run, as a self-contained web page")
    log_file: Path | None = option(None, help="also append the log of all ranks to this file", metavar="FILE")
    log_level: str = option("info", help="minimum severity of log messages to show", choices=lambda: _LOG_LEVELS)
    verbose: bool = option(False, help="same as --log-level debug")

    def check(self) -> None:
        if self.log_level == "warn":
            object.__setattr__(self, "log_level", "warning")
        if self.verbose and self.log_level in ("warning", "error"):
            raise OptionsError(f"--verbose shows more and --log-level {self.log_level} less: drop one of them")

    @property
    def level(self) -> str:
        """The least important log lines to show."""
        return "debug" if self.verbose else self.log_level


def modes_with_option(name: str) -> list[str]:
    """The modes that have an option of that name; none for one that has nothing to do with modes."""
    return [mode for mode in MODES if name in option_names(MODES[mode].options)]


def find_downpour_setting(names: Iterable[str]) -> str:
    """The flag of the first option in `names` that Downpour has and shared batches lack; "" if there is none."""
    own = option_names(MODES[DOWNPOUR].options) - option_names(MODES[SPLIT_MODE].options)
    return next((flag_of(name) for name in names if name in own), "")


def name_mode(name: str) -> str:
    """The primary name of a mode. "split" keeps its own, though it shares the entry of "allreduce" in `MODES`."""
    return name if name == SPLIT_MODE else MODES.canonical(name)


def find_mode(*layers: Mapping[str, Any]) -> str:
    """The mode that layers of options name, or else the mode that has their settings."""
    options = ChainMap(*map(dict, layers))
    if "mode" in options:
        return str(name_mode(options["mode"]))
    return DOWNPOUR if find_downpour_setting(options) else SPLIT_MODE


def check_mode_options(mode: str, names: Iterable[str]) -> None:
    """Raises OptionsError for options in `names` that only other modes read, or that need an optimizer `mode` lacks."""
    for name in names:
        modes = modes_with_option(name)
        if modes and MODES.canonical(mode) not in modes:
            raise OptionsError(f"{flag_of(name)} is not read by --mode {mode}, but by {', '.join(modes)}: drop it")
        if not MODES[mode].needs_optimizer and name in option_names(OptimizerArguments):
            instead = MODES[mode].instead.get(name)
            advice = f"give {instead}, or drop it" if instead else "drop it"
            readers = ", ".join(other for other in MODES if MODES[other].needs_optimizer)
            raise OptionsError(f"{flag_of(name)} is not read by --mode {mode}, but by {readers}: {advice}")


def model_option_names() -> set[str]:
    """The options that a model may set defaults for: how it is trained, but not the data files or the output."""
    modes = [MODES[name].options for name in MODES]
    sections = (ModelArguments, DataArguments, TrainingArguments, OptimizerArguments, ScheduleArguments, *modes)
    return set().union(*map(option_names, sections)) - {"model", "train_data", "val_data"}


def option_aliases() -> dict[str, str]:
    """The options of training that have a second name, by that name."""
    return {field.metadata["also"]: field.name for field in fields_of(OptimizerArguments) if field.metadata["also"]}


def option_names(section: type[Options]) -> set[str]:
    return {field.name for field in fields_of(section)}


def optimizer_settings(arguments: OptimizerArguments) -> dict[str, Any]:
    """The settings of the optimizer; a flag of its own overrides `optimizer_params`."""
    flags = {"lr": arguments.lr, "momentum": arguments.momentum, "weight_decay": arguments.weight_decay}
    return {**arguments.optimizer_params, **{name: value for name, value in flags.items() if value is not None}}
