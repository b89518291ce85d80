"""Flags that research code for distributed training commonly has: other names of ours, or refused with ours."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from nnlo.errors import OptionsError
from nnlo.options import Options, flag_of, option


@dataclass(frozen=True, kw_only=True)
class ForeignArguments(Options):
    """Flags of other programs"""

    batch_size: str | None = option(None, help="the same as --batch", metavar="N")
    dataset: str | None = option(None, help="the same as --data", metavar="SET")
    exp_name: str | None = option(None, help="the same as --trial-name", metavar="NAME")
    unique_datasets: bool = option(False, help="the same as --data-split even")
    digits: int | None = option(
        None,
        help="the first N classes, sharded by class: --classes 0-(N-1) --data-split label",
        metavar="N",
        at_least=1,
    )
    world_size: int | None = option(None, help="refused: give mpirun -np N", metavar="N")
    num_workers: int | None = option(None, help="refused: give mpirun one rank more than workers", metavar="N")
    master_addr: str | None = option(None, help="refused: mpirun connects the ranks", metavar="HOST")
    master_port: str | None = option(None, help="refused: mpirun connects the ranks", metavar="PORT")


_OPTIMIZER_MODES = {
    "sign_sgd": "--mode sign",
    "compressed_sgd": "--mode vote, with one worker (mpirun -np 2)",
    "compressed_sgd_vote": "--mode vote",
}

_WORLD_SIZE = "rank 0 trains only on a GPU of its own, or with --split-batches or --master-trains"
_NUM_WORKERS = "if you mean processes that read data, give that number to a DataLoader"
_ACCUMULATION = (
    "micro_batch",
    " for gradient accumulation; it is the most samples that the model gets at once, so set it to your present batch "
    "size, and multiply the batch size by the accumulation steps",
)
_UPDATES = ", the number of updates; with a parameter server, each worker's update may count by itself"
_VALIDATION_INTERVAL = ("validate_every", ", a number of batches; epochs are validated at their ends too")
_MIXED = " with bf16 or fp16, for mixed precision; the weights keep their type"
_CHECKPOINT = ", to go on from a checkpoint of nnlo's, and not from other files"
#: Words of Keras, Lightning, transformers and accelerate, each with the option that takes its place here and a remark
#: that names any difference.
OTHER_WORDS = {
    "max_steps": ("rounds", f"{_UPDATES}, and no number of epochs ends the run earlier"),
    "max_epochs": ("epochs", ""),
    "num_train_epochs": ("epochs", ", a whole number"),
    "per_device_train_batch_size": ("batch", "; with split batches, multiply it by the workers"),
    "gradient_accumulation_steps": _ACCUMULATION,
    "accumulate_grad_batches": _ACCUMULATION,
    "max_grad_norm": ("clip_norm", "; without it, nothing is clipped"),
    "gradient_clip_val": ("clip_norm", ", or clip_value for gradient_clip_algorithm='value'"),
    "precision": ("amp", _MIXED),
    "mixed_precision": ("amp", _MIXED),
    "validation_split": (
        "train_split",
        ", the share to train on: 0.8 holds out a fifth, but at random places, and not the last rows as Keras does; "
        "for a time series, give the last rows as validation data instead",
    ),
    "steps_per_epoch": ("rounds", f"{_UPDATES}. It is for the whole run: an epoch is always one pass over the data"),
    "initial_epoch": ("restore", f"{_CHECKPOINT}; it also loads the weights and the optimizer's state"),
    "class_weight": ("class_weights", "; unlike in Keras, they weight validation too, and are divided by their mean"),
    "resume_from_checkpoint": ("restore", _CHECKPOINT),
    "output_dir": ("output", ", for the results; checkpoints have a folder of their own"),
    "overwrite_output_dir": ("overwrite", ""),
    "run_name": ("trial_name", ""),
    "report_to": ("track", " for mlflow or wandb"),
    "eval_steps": _VALIDATION_INTERVAL,
    "val_check_interval": _VALIDATION_INTERVAL,
    "check_val_every_n_epoch": ("validation_freq", "; the last epoch is validated too"),
    "validation_data": ("val_data", ""),
    "val_dataloaders": ("val_data", ", one set of data"),
    "validation_batch_size": ("val_batch", ""),
    "per_device_eval_batch_size": ("val_batch", ""),
    "logging_steps": ("log_every", ", a number of updates"),
    "log_every_n_steps": ("log_every", ", a number of updates"),
    "save_steps": ("checkpoint_every", ", a time such as 10m: checkpoints go by time or by epochs, and not by steps"),
    "save_total_limit": ("keep", ""),
    "save_best_only": ("save_best", " with the name of a metric"),
    "load_best_model_at_end": ("restore_best_weights", ""),
    "patience": ("early_stopping", ", a rule that ends with the patience, such as 'val_loss,<,4'"),
    "warmup_ratio": ("warmup_steps", "; below 1, it is a share of all steps"),
    "lr_scheduler_type": ("schedule", ", whose names are nnlo's own"),
    "optim": ("optimizer", ", by a name such as adamw"),
    "dataloader_drop_last": ("drop_last", "; validation keeps all its samples"),
    "torch_compile": ("compile", ""),
    "devices": ("max_gpus", ", the GPUs of each host, and start one rank for each"),
}
#: Their words that look like a misspelt option, but mean something else.
FALSE_FRIENDS = frozenset(("fsdp", "logger", "loss_weights", "project", "tf32"))


def translate_foreign_options(values: Mapping[str, Any], convert: Callable[[str, Any], Any]) -> dict[str, Any]:
    """The options with those of `ForeignArguments` replaced by ours; `convert` checks one. Raises OptionsError."""
    if mode := _OPTIMIZER_MODES.get(str(values.get("optimizer")).lower()):
        raise OptionsError(f"--optimizer {values['optimizer']} is a mode here: give {mode} instead")
    translated = {name: value for name, value in values.items() if name not in ForeignArguments.__dataclass_fields__}
    for name in [name for name in values if name not in translated and values[name] is not None]:
        for own, value in _own_options(name, values[name], convert).items():
            if own in translated and convert(own, translated[own]) != convert(own, value):
                raise OptionsError(f"{flag_of(name)} means {flag_of(own)} {value}, not {translated[own]}: drop one")
            translated[own] = value
    return translated


def _own_options(name: str, value: Any, convert: Callable[[str, Any], Any]) -> dict[str, Any]:
    """Our options for one of `ForeignArguments`. Raises OptionsError if there are none."""
    match name:
        case "batch_size":
            return {"batch": value}
        case "dataset":
            return {"data": str(value).lower().replace("_", "-")}
        case "exp_name":
            return {"trial_name": value}
        case "unique_datasets":
            return {"data_split": "even"} if convert(name, value) else {}
        case "digits":
            return {"classes": f"0-{convert(name, value) - 1}", "data_split": "label"}
        case "world_size" | "num_workers":
            ranks = convert(name, value) + (name == "num_workers")
            remark = _NUM_WORKERS if name == "num_workers" else _WORLD_SIZE
            raise OptionsError(
                f"{flag_of(name)}: the launcher sets the ranks: drop it, and start with mpirun -np {ranks}; {remark}"
            )
    raise OptionsError(f"{flag_of(name)}: MPI connects the ranks: drop it, and start with mpirun -np N --host A,B")
