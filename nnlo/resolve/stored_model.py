"""The model of a command, with the weights of a file or a checkpoint and the parameters that those were made with."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from torch import nn

from nnlo.adapter import KERAS_SUFFIXES, adapter_of
from nnlo.checkpoint.constants import describe_constants, find_other_constants, read_constants, write_constants
from nnlo.checkpoint.restored import RestoredCheckpoint, catch_malformed_checkpoint
from nnlo.checkpoint.store import SavedCheckpoint, find_latest_checkpoint
from nnlo.combinations import WHOLE_WEIGHTS, refuse
from nnlo.errors import DataError, OptionsError
from nnlo.io_errors import suppress_bad_file
from nnlo.logs import LOG, warn_once
from nnlo.manager.provenance import describe_params
from nnlo.manager.result import load_result
from nnlo.migrations.digests import had_digest
from nnlo.model import ModelPytorch
from nnlo.model.spec import ModelSpec
from nnlo.model.weight_files import set_trained_names
from nnlo.options import build_options
from nnlo.runtime.launcher import launched_rank
from nnlo.runtime.rng import RngState
from nnlo.storage.provenance import (
    find_changed_layer,
    find_changed_params,
    find_changed_secrets,
    format_params,
    list_layers,
    read_literals,
)
from nnlo.tensors.default_device import redirect_default_device
from nnlo.tensors.flat import Layout, StateChanges
from nnlo.tensors.named import named_tensors, saved_name
from nnlo.text.redaction import is_from_environment, is_redacted, to_snake_case
from nnlo.training.best_weights import find_saved_best
from nnlo.training.config.checkpoint import CheckpointArguments
from nnlo.training.config.weights import FROM_CHECKPOINT, WeightsArguments
from nnlo.training.seeds import seed_construction

#: The names of parameters that let code run or turn a check off, such as trust_remote_code.
_PERMISSION = re.compile(
    r"(^|_)(trust|trusted|unsafe|insecure|dangerous|pickle|verify|exec|shell|command|cmd"
    r"|(remote|custom|allow|run)_code|code_revision|weights_only|safe_mode|safe_load|use_safetensors)(_|$)"
)


class StoredModel(ModelPytorch):
    """Builds a model with the weights of `checkpoint`, if there is one; `weights` then give what was not trained."""

    checkpoint: SavedCheckpoint | None = None
    #: Whether the checkpoint of an unfinished run gives its best weights, instead of its latest.
    takes_best = False
    #: The layers that the weights were trained with, until a model has been compared with them.
    trained_layers: Sequence[str] = ()
    #: The defaults of get_model() that a file of Keras does not confirm, until a model has been compared with it.
    unconfirmed_params = ""
    #: Whether the model is trained. A training may start from the weights of a model that it has changed on purpose.
    trains = True
    _built_ahead: tuple[nn.Module, RngState] | None = None

    @property
    def origin(self) -> Path | None:
        """The checkpoint or file that the weights are from; None if they are those of get_model()."""
        return self.checkpoint.folder if self.checkpoint else self.weights

    def read_provenance(self) -> dict[str, Any] | None:
        if self.checkpoint is None:
            return super().read_provenance()
        return self.checkpoint.provenance

    def build_ahead(self, seed: int, device: str) -> nn.Module:
        """Build the model of a training with this seed before its set-up. The next `build_model` returns that model.

        The rank must have taken its `device`, since get_model() may put the model on the current GPU.
        """
        with RngState(), redirect_default_device(device):
            seed_construction(seed)
            model = self.build_model()
            self._built_ahead = model, RngState()
        return model

    def build_model(self) -> nn.Module:
        if self._built_ahead:
            model, generators = self._built_ahead
            self._built_ahead = None
            generators.restore()  # lazy layers draw their weights next
            return model
        model = self._build_with_weights()
        if self.trained_layers and (layers := find_changed_layer(self.trained_layers, list_layers(model))):
            LOG.warning("%s was trained with the layer %s where this model has %s: check --model", self.origin, *layers)
        self.trained_layers = ()
        if self.unconfirmed_params and self.weights:
            _report_unconfirmed_params(model, self.weights, self.unconfirmed_params, self.trains)
        self.unconfirmed_params = ""
        return model

    def _build_with_weights(self) -> nn.Module:
        saved = self.checkpoint
        if saved is None:
            return super().build_model()
        if saved.is_sharded:
            refuse(WHOLE_WEIGHTS, user=f"reading {saved.folder}")
        seed_construction(saved.fingerprint["seed"])  # for frozen weights that the checkpoint lacks
        model = super().build_model()
        with catch_malformed_checkpoint(saved.folder):
            if names := find_other_constants(model, describe_constants(saved)):
                write_constants(model, read_constants(saved, names))
            restored = RestoredCheckpoint(saved)
            layout = _find_layout(model, saved)
            restored.fit_to_loss(model, layout)
            load_result(restored, model, layout, self.takes_best)
            if self.takes_best and not find_saved_best(restored.record.callbacks) and launched_rank() == 0:
                warn_once(f"--restore-best-weights has no effect, since {saved.folder} holds no best weights")
        set_trained_names(model, saved.provenance.get("names", {}))
        return model


def make_builder(comm: Any, source: ModelSpec, options: Mapping[str, Any], params: Mapping[str, Any]) -> StoredModel:
    """The builder of the model that the user's options ask for.

    `params` are the arguments of get_model(). For --predict and --evaluate, those that are stored with the weights
    replace all that the user has not given.

    Raises:
        OptionsError, DataError: If there should be a checkpoint to take the weights from, and there is none.
    """
    weights = build_options(WeightsArguments, options)
    builder = StoredModel(comm, source, weights.initial, **params)
    trains = weights.predict is None and weights.evaluate is None
    builder.trains = trains
    if not trains:
        builder.checkpoint = _find_checkpoint(weights, build_options(CheckpointArguments, options))
        builder.takes_best = bool({**source.defaults, **options}.get("restore_best_weights"))
    provenance = builder.read_provenance() or {}
    initial = provenance.get("initial_weights")
    if builder.checkpoint and builder.weights is None and initial and Path(initial).is_file():
        builder.weights = Path(initial)
    stored = provenance.get("model_params", {})
    if not trains:
        taken = _take_params(builder, stored, options.get("model_params", {}))
        builder.params |= taken
        if taken and launched_rank() == 0:
            LOG.info("%s: --model-params %s", builder.origin, format_params(stored, sorted(taken)))
    current = describe_params(builder)
    if (names := find_changed_params(stored, current)) and launched_rank() == 0:
        old = format_params(stored, names)
        LOG.warning("%s was trained with --model-params %s, not %s", builder.origin, old, format_params(current, names))
    elif not trains and launched_rank() == 0:
        builder.trained_layers = provenance.get("layers", ())
    if not stored and builder.origin and builder.origin.suffix in KERAS_SUFFIXES and launched_rank() == 0:
        defaults = sorted(current.keys() - options.get("model_params", {}).keys())
        builder.unconfirmed_params = format_params(current, defaults) if defaults else ""
    return builder


def _report_unconfirmed_params(model: nn.Module, path: Path, params: str, trains: bool) -> None:
    """For a file of Keras that stores no arguments: say if its layers show another model, or what is assumed."""
    if path.suffix != ".keras":
        LOG.info("%s does not store its --model-params, so the model has the defaults %s", path, params)
        return
    layers = adapter_of(model).compare_with_archive(path)
    if layers and trains:
        LOG.info("%s was trained with the layer %s where this model has %s", path, *layers)
    elif layers:
        LOG.warning(
            "%s was trained with the layer %s where this model has %s: give the --model-params of its training, "
            "which it does not store, or give the file as --model",
            path,
            *layers,
        )


def _take_params(builder: StoredModel, stored: Mapping[str, str], given: Mapping[str, Any]) -> dict[str, Any]:
    """The stored arguments that get_model() needs to build the trained model, without those that the user has given.

    Raises:
        OptionsError: If the model needs a value of which only a digest is stored, or a value that holds a permission.
    """
    current = describe_params(builder)
    wanted = set(find_changed_params(stored, current))
    wanted |= {name for name in stored if name not in current and builder.source.takes_param(name)}
    secrets = set(find_changed_secrets(stored, current)) - given.keys()
    # A default from the environment is a credential, which may have been replaced. Another may be a model's setting.
    defaults = {**builder.source.default_params, **builder.params}
    left_out = {name for name in secrets if is_from_environment(defaults.get(name))}
    wanted |= secrets - left_out
    taken = {}
    for name, value in read_literals({name: stored[name] for name in sorted(wanted - given.keys())}).items():
        if is_redacted({name: value}):
            raise OptionsError(
                f"{builder.origin} has only a digest of {name}, which is a secret or was a default of get_model(): "
                f"add {name} to --model-params, with any value if the model does not depend on it"
            )
        if _has_permission(value):
            raise OptionsError(
                f"{builder.origin} does not set {name}, since that holds a permission: add {name} to --model-params"
            )
        if _has_permission({name: value}):
            left_out.add(name)
        else:
            taken[name] = value
    if left_out and launched_rank() == 0:
        LOG.warning(
            "%s had another %s, which weights do not set: if the model needs the same, add it to --model-params",
            builder.origin,
            ", ".join(sorted(left_out)),
        )
    return taken


def _has_permission(value: Any) -> bool:
    """Whether a value has a key such as trust_remote_code, at any depth, in a dict or in a list of pairs."""
    if isinstance(value, Mapping):
        return any(map(_has_permission, value.items()))
    if not isinstance(value, list | tuple | set):
        return False
    items = list(value)
    if len(items) == 2 and isinstance(items[0], str) and _PERMISSION.search(to_snake_case(items[0])):
        return True
    return any(map(_has_permission, items))


def _find_checkpoint(weights: WeightsArguments, checkpoints: CheckpointArguments) -> SavedCheckpoint | None:
    """The checkpoint of --restore, unless a file of weights is named that its training has not begun with."""
    folder = checkpoints.source
    if folder is None:
        if checkpoints.restore is not None or weights.evaluate == FROM_CHECKPOINT:
            raise OptionsError("there are no weights to take: name a folder of checkpoints (--restore), or a file")
        return None
    if weights.initial is None:
        saved = find_latest_checkpoint(folder)
        if saved is None:
            raise DataError(f"--restore {folder}: no checkpoint there: name another folder, or a file of weights")
        return saved
    with suppress_bad_file(folder):
        if weights.weights and (saved := find_latest_checkpoint(folder)):
            initial = saved.provenance.get("initial_weights")
            if initial and Path(initial).name == weights.weights.name:
                return saved
    if launched_rank() == 0:
        LOG.warning("--restore is not used, since the weights come from %s: drop one", weights.initial)
    return None


def _find_layout(model: nn.Module, saved: SavedCheckpoint) -> Layout:
    """The layout that the model had in the training of a checkpoint. Raises OptionsError if it is another model."""
    digest = saved.fingerprint["digest"]
    shapes = describe_constants(saved).get("shapes")
    candidates = [None, StateChanges(frozenset())]  # without a provenance: all buffers have changed, or none
    if provenance := saved.provenance:
        names = {saved_name(name): name for name in named_tensors(model)}
        lists = (map(saved_name, provenance[kind]) for kind in ("buffers", "counters", "mutations"))
        buffers, counters, mutations = (frozenset(names.get(name, name) for name in stored) for stored in lists)
        candidates = [StateChanges(buffers | counters, counters, mutations, sends_mutations=True)]
    for changes in candidates:
        with suppress(OptionsError):  # lazy modules have no shapes yet
            layout = Layout.of(model, changes)
            if layout.shapes_digest == shapes or layout.digest == digest or had_digest(model, changes, digest):
                return layout
    raise OptionsError(
        f"--restore {saved.folder}: the model as it is built has other shapes or frozen weights than in that run: "
        "give its --model and --model-params, or the file of its final weights"
    )
