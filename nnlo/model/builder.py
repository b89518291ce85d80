"""Model builders, with which every rank builds the same model."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

from torch import nn

from nnlo.errors import OptionsError
from nnlo.model.source import load_keras_file, load_keras_json, load_model
from nnlo.model.spec import HOOKS, ModelSpec
from nnlo.model.weight_files import load_weights, read_provenance


class ModelBuilder:
    """Builds the model for `MPIManager`, once on each rank. Subclass it and override `build_model`.

    The names of a run's files begin with `name`: the name of the class, unless the class or an instance sets another.

    Four hooks are optional. Define a hook as a method of the subclass, or give an instance a function.

    Attributes:
        training_step: `(model, batch)` returns the loss, or a dict with "loss", further numbers to record and
            optionally "samples", the weight of the batch in means. `(model, batch, optimizers)` steps by itself.
        validation_step: `(model, batch)` does the same for validation; `training_step` by default.
        get_optimizer: `(model)` returns a torch optimizer or, for such a step, a list of them.
        get_scheduler: `(optimizer)` returns a torch learning rate scheduler.
        model_metrics: metrics that belong to the model. They replace the default metrics, and the metrics of `Algo` add
            to them.
        draw_samples: `(model, batches, figure)` draws on a matplotlib figure, given the trained model in eval mode and
            an iterator over the validation batches. The run saves the picture at its end.
        export_inputs: the arguments that `export` traces the model with, as for `nnlo.fit`.

    Example:
        >>> class Classifier(nnlo.ModelBuilder):
        ...     def build_model(self):
        ...         return torch.nn.Linear(8, 2)
        >>> data = torch.randn(200, 8), torch.randint(2, (200,))
        >>> manager = nnlo.MPIManager(None, data, nnlo.Algo("adam"), Classifier(), 1, None, None, output=None)
        >>> manager.train()["parameters"]
        18
    """

    name: str = "model"
    comm: object = None
    training_step: Callable[..., Any] | None = None
    validation_step: Callable[..., Any] | None = None
    get_optimizer: Callable[..., Any] | None = None
    get_scheduler: Callable[..., Any] | None = None
    model_metrics: Any = None
    draw_samples: Callable[..., Any] | None = None
    export_inputs: Any = None

    def __init__(self, comm: object = None) -> None:
        self.comm = comm

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        if "name" not in vars(cls):
            cls.name = cls.__name__

    def build_model(self) -> nn.Module:
        """A new torch module or Keras model, the same on every rank; classifiers in torch return logits."""
        raise NotImplementedError(f"{type(self).__name__} must override build_model(), which returns a torch module")

    def param_groups(self, model: nn.Module) -> Iterable[Mapping[str, Any]] | None:
        """Parameter groups with optimizer settings of their own, in torch's format: [{"params": ..., "lr": ...}].

        Parameters in no group get the optimizer's general settings; None means that there are no groups.
        """
        return None


class ModelPytorch(ModelBuilder):
    """Builds a ready-made model, or the model of a .py file.

    Args:
        comm: kept as the attribute `comm`; may be None.
        source: the name of a ready-made model, such as "mnist", the path of a .py file with get_model(), or the path of
            a Keras model.
        weights: the weights to start from, a .safetensors file, a state_dict written by torch.save, or a file of Keras.
        **params: the arguments of get_model().

    Raises:
        OptionsError: for an unknown model or parameter.
        DataError: from `build_model`, for weights that are missing or do not fit.
    """

    def __init__(
        self,
        comm: object,
        source: str | os.PathLike[str] | ModelSpec,
        weights: str | os.PathLike[str] | None = None,
        **params: Any,
    ) -> None:
        super().__init__(comm)
        self.source = source if isinstance(source, ModelSpec) else load_model(source)
        self.weights = None if weights is None else Path(weights)
        self.params = params
        self.name = self.source.name
        self.model_metrics = self.model_metrics or self.source.metrics
        self.draw_samples = self.draw_samples or self.source.draw
        if self.export_inputs is None:
            self.export_inputs = getattr(self.source.build, "export_inputs", None)
        for hook in HOOKS:
            if getattr(self, hook) is None:  # a method of a subclass wins over the file
                setattr(self, hook, getattr(self.source, hook))

    def read_provenance(self) -> dict[str, Any] | None:
        """What is stored about the training of the weights; None if the model gets no stored weights."""
        return None if self.weights is None else read_provenance(self.weights)

    def build_model(self) -> nn.Module:
        model = self.source.get_model(**self.params)
        if self.weights is not None:
            load_weights(model, self.weights)
        return model

    def param_groups(self, model: nn.Module) -> Iterable[Mapping[str, Any]] | None:
        groups: Iterable[Mapping[str, Any]] | None = self.source.call(self.source.get_groups, model)
        return groups


class ModelFromJson(ModelPytorch):
    """Builds the Keras model of a JSON file, as Keras 1, 2 or 3 has written it, or of a .keras file.

    Args:
        comm: kept as the attribute `comm`; may be None.
        filename: the file, unless `json_str` is given.
        custom_objects: the classes and functions that it names and Keras does not have, by name.
        weights: the weights to start from: an .h5 or .keras file, or a file that a training has written.
        json_str: the text of a JSON file, as `model.to_json()` returns it, in place of `filename`.

    Raises:
        OptionsError: if the file or Keras is missing; from `build_model`, for a layer that is unknown or holds code.
        DataError: from `build_model`, for weights that are missing or do not fit.
    """

    def __init__(
        self,
        comm: object,
        filename: str | os.PathLike[str] | None = None,
        custom_objects: Mapping[str, Any] | None = None,
        weights: str | os.PathLike[str] | None = None,
        json_str: str | None = None,
    ) -> None:
        if (filename is None) == (json_str is None):
            raise OptionsError("ModelFromJson takes either filename or json_str: give one of the two")
        if isinstance(filename, (str, os.PathLike)):
            source = load_keras_file(Path(filename), custom_objects)
        elif isinstance(json_str, str):
            source = load_keras_json(json_str, custom_objects)
        elif json_str is None:
            raise OptionsError(f"ModelFromJson takes one file, not {filename!r:.60}: join several models in a builder")
        else:
            raise OptionsError(f"json_str must be a text, not {json_str!r:.60}: give what model.to_json() returns")
        super().__init__(comm, source, weights)
