"""Builds a model from the JSON of Keras 1 or 2, by translating the settings of each layer to Keras 3.

Keras 3 itself reads few of these files.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from nnlo.errors import OptionsError, describe_error

#: The settings in which a layer holds other layers.
_INNER_LAYERS = ("layer", "backward_layer", "cell", "cells")
_MERGE_MODES = {"sum": "Add", "mul": "Multiply", "ave": "Average", "max": "Maximum"}
#: The layers in which TensorFlow kept its own operations.
_TENSORFLOW_LAYERS = ("TFOpLambda", "TensorFlowOpLayer", "SlicingOpLambda")
Config = dict[str, Any]

_KEYS_OF_KERAS_1 = {
    "W_constraint": "kernel_constraint",
    "W_regularizer": "kernel_regularizer",
    "U_regularizer": "recurrent_regularizer",
    "atrous_rate": "dilation_rate",
    "b_constraint": "bias_constraint",
    "b_regularizer": "bias_regularizer",
    "beta_init": "beta_initializer",
    "bias": "use_bias",
    "border_mode": "padding",
    "dim_ordering": "data_format",
    "dropout_U": "recurrent_dropout",
    "dropout_W": "dropout",
    "filter_length": "kernel_size",
    "gamma_init": "gamma_initializer",
    "init": "kernel_initializer",
    "inner_activation": "recurrent_activation",
    "inner_init": "recurrent_initializer",
    "length": "size",
    "nb_filter": "filters",
    "p": "rate",
    "pool_length": "pool_size",
    "sigma": "stddev",
    "stride": "strides",
    "subsample": "strides",
    "subsample_length": "strides",
}
_DATA_FORMATS = {"tf": "channels_last", "th": "channels_first", "default": "channels_last"}
_INITIALIZERS = {"uniform": "random_uniform", "normal": "random_normal", "zero": "zeros", "one": "ones"}
#: Settings that do not change what a layer computes; they are dropped unless the layer still has them.
_OBSOLETE = frozenset(
    """
    consume_less fused implementation input_dim input_dtype input_length input_shape key_shape query_shape value_shape
    kernel_initializer renorm_momentum zero_output_for_mask
    """.split()  # noqa: SIM905
)
_OF_ALL_LAYERS = ("name", "trainable", "dtype", "activity_regularizer")


def unknown_class_error(kind: str, subject: str = "") -> OptionsError:
    """The error for a class that Keras does not have."""
    return OptionsError(
        f"{subject}{kind} is not a class or function of Keras 3: give it in custom_objects of nnlo.ModelFromJson, or "
        "build the model in a .py file"
    )


def code_error(name: str) -> OptionsError:
    """The error for a Lambda layer with byte code."""
    return OptionsError(f"layer '{name}' is a Lambda that holds code, which is not run: build the model in a .py file")


@dataclass(eq=False)
class OldModelReader:
    """Creates the layers of a JSON document, and calls them as it says."""

    keras: Any
    custom: Mapping[str, Any]

    def read(self, entry: Config) -> Any:
        """The model or layer of an entry with "class_name" and "config". Raises OptionsError."""
        kind = entry["class_name"]
        if kind == "Sequential":
            return self._read_sequential(entry["config"])
        if "input_layers" in entry["config"]:
            return self._read_graph(entry["config"])
        config = dict(entry["config"])
        name = str(config.get("name", kind))
        if "name" in config:
            config["name"] = _valid_name(name)
        try:
            return self._read_layer(kind, name, config)
        except (TypeError, ValueError) as error:
            raise OptionsError(f"layer '{name}' ({kind}): {describe_error(error)}") from error

    def _read_layer(self, kind: str, name: str, config: Config) -> Any:
        layers = self.keras.layers
        config.pop("batch_input_shape", None)
        if custom := self.custom.get(kind) or self.keras.saving.get_registered_object(kind):
            return custom.from_config(config)
        if kind == "Lambda":
            if not isinstance(config["function"], str) or config["function"] not in self.custom:
                raise code_error(name)
            return layers.Lambda(
                self.custom[config["function"]], arguments=config.get("arguments"), name=config["name"]
            )
        if kind in _TENSORFLOW_LAYERS:
            raise OptionsError(f"layer '{name}' is a {kind}, an operation of TensorFlow: build the model in a .py file")
        if config.get("time_major"):
            raise OptionsError(f"layer '{name}' has time_major, and batches have their samples first: set it to false")
        if kind == "Merge":
            return self._read_merge(name, config)
        if kind == "TimeDistributedDense":  # a Dense layer acts on the last axis
            kind = "Dense"
        renamed = re.sub(r"^(Atrous)?Convolution(?=\dD)", "Conv", kind)
        cls = getattr(layers, renamed.replace("BatchNormalizationV1", "BatchNormalization"), None)
        if not isinstance(cls, type):
            raise unknown_class_error(kind, f"layer '{name}': ")
        if isinstance(config.get("activation"), dict) and hasattr(layers, config["activation"]["class_name"]):
            config["activation"] = self.read(config["activation"])
        inner = {key: config.pop(key) for key in _INNER_LAYERS if config.get(key)}
        arguments = _upgrade_config(self.keras, cls, config)
        for key, value in inner.items():
            arguments[key] = [self.read(item) for item in value] if isinstance(value, list) else self.read(value)
        return cls(**arguments)

    def _read_merge(self, name: str, config: Config) -> Any:
        layers = self.keras.layers
        mode = config["mode"]
        if mode == "concat":
            return layers.Concatenate(config["concat_axis"], name=config["name"])
        if mode in ("dot", "cos"):
            return layers.Dot(config["dot_axes"], normalize=mode == "cos", name=config["name"])
        if not isinstance(mode, str) or mode not in _MERGE_MODES:
            raise OptionsError(f"layer '{name}' is a Merge that holds code, which is not run: build it in a .py file")
        return getattr(layers, _MERGE_MODES[mode])(name=config["name"])

    def _read_input(self, entry: Config) -> Any:
        """The input that a layer's entry describes; None if it does not."""
        config = entry["config"]
        if entry["class_name"] == "Sequential":
            return self._read_input(_layers_of(config)[0])
        shape = config.get("batch_input_shape") or config.get("batch_shape")
        if shape is None:
            return self._read_input(config["layer"]) if "layer" in config else None
        is_input = entry["class_name"] == "InputLayer"
        dtype = config.get("input_dtype") or (config.get("dtype") if is_input else None)
        shape = shape["items"] if isinstance(shape, dict) else shape
        return self.keras.Input(shape[1:], dtype=dtype, name=_valid_name(config["name"]) if is_input else None)

    def _read_sequential(self, config: Config | list[Config]) -> Any:
        entries = _layers_of(config)
        settings = config if isinstance(config, dict) else {}
        layers = [self.read(entry) for entry in entries if entry["class_name"] != "InputLayer"]
        if entries[0]["class_name"] == "Merge":  # it holds the models whose outputs it merges
            branches = [self.read(entry) for entry in entries[0]["config"]["layers"]]
            inputs = [[self.keras.Input(x.shape[1:], dtype=x.dtype) for x in branch.inputs] for branch in branches]
            x = [branch(_single(own)) for branch, own in zip(branches, inputs, strict=True)]
            for layer in layers:
                x = layer(x)
            return self.keras.Model([tensor for own in inputs for tensor in own], x)
        first = self._read_input(entries[0])
        if first is None and settings.get("build_input_shape"):
            first = self.keras.Input(settings["build_input_shape"][1:])
        name = _valid_name(settings["name"]) if settings.get("name") else None
        return self.keras.Sequential(layers if first is None else [first, *layers], name=name)

    def _read_graph(self, config: Config) -> Any:
        entries = {entry["name"]: entry for entry in config["layers"]}
        outputs: dict[tuple[str, int], list[Any]] = {}
        pending = []
        used = {(name, node) for name, node, *_ in _find_references([config["layers"], config["output_layers"]])}
        for name, entry in entries.items():
            if entry["class_name"] == "InputLayer":
                outputs[name, 0] = [self._read_input(entry)]
                continue
            layer = self.read(entry)
            first = int(isinstance(layer, self.keras.Model) and (name, 0) not in used)  # node 0 was its own graph
            pending += [(name, node, layer, call) for node, call in enumerate(entry["inbound_nodes"], first)]
        while pending:
            ready = next((item for item in pending if _has_inputs(item[3], outputs)), None)
            if ready is None:
                raise OptionsError(f"layer '{pending[0][0]}' has an input that no layer gives: export the model again")
            pending = [item for item in pending if item is not ready]
            name, node, layer, call = ready
            keywords: Config = next((reference[3] for reference in _find_references(call) if len(reference) > 3), {})
            keywords = {key: _resolve(value, outputs) for key, value in keywords.items() if value is not None}
            x = _single(_resolve(call, outputs))
            if isinstance(x, list) and isinstance(layer, (self.keras.layers.RNN, self.keras.layers.Bidirectional)):
                x, *keywords["initial_state"] = x
            outputs[name, node] = self.keras.tree.flatten(layer(x, **keywords))
        inputs, results = (_single(_resolve(config[key], outputs)) for key in ("input_layers", "output_layers"))
        return self.keras.Model(inputs, results, name=_valid_name(config.get("name", "model")))


def _layers_of(sequential: Config | list[Config]) -> list[Config]:
    return sequential if isinstance(sequential, list) else list(sequential["layers"])


def _valid_name(name: str) -> str:
    return name.replace("/", "_")


def _single(value: Any) -> Any:
    return value[0] if isinstance(value, list) and len(value) == 1 else value


def _is_reference(value: Any) -> bool:
    """Whether it is [layer, node, tensor], perhaps with the keywords of a call."""
    return isinstance(value, list) and [type(item) for item in value] in ([str, int, int], [str, int, int, dict])


def _find_references(value: Any) -> Iterator[list[Any]]:
    if _is_reference(value):
        yield value
        value = value[3:]
    if isinstance(value, dict):  # but not those within a nested model
        value = [item for key, item in value.items() if key != "config"]
    if isinstance(value, list):
        for item in value:
            yield from _find_references(item)


def _has_inputs(call: Any, outputs: Mapping[tuple[str, int], list[Any]]) -> bool:
    return all((name, node) in outputs for name, node, *_ in _find_references(call))


def _resolve(value: Any, outputs: Mapping[tuple[str, int], list[Any]]) -> Any:
    """The value with tensors in place of references."""
    if _is_reference(value):
        return outputs[value[0], value[1]][value[2]]
    if isinstance(value, dict):
        return {key: _resolve(item, outputs) for key, item in value.items()}
    return [_resolve(item, outputs) for item in value] if isinstance(value, list) else value


def _upgrade_config(keras: Any, cls: type, config: Config) -> Config:
    """Translate the old `config` of a built-in Keras class into the arguments that compute the same in Keras 3."""
    kind = cls.__name__
    config = {_KEYS_OF_KERAS_1.get(key, key): value for key, value in config.items()}
    if "output_dim" in config and kind != "Embedding":
        config["units"] = config.pop("output_dim")
    if sizes := [key for key in ("nb_row", "nb_col", "kernel_dim1", "kernel_dim2", "kernel_dim3") if key in config]:
        config["kernel_size"] = [config.pop(key) for key in sizes]
    if "forget_bias_init" in config:
        config["unit_forget_bias"] = config.pop("forget_bias_init") == "one"
    if kind in ("Embedding", "PReLU"):
        prefix = "embeddings" if kind == "Embedding" else "alpha"
        for key in [key for key in config if key.startswith("kernel_")]:
            config[key.replace("kernel", prefix)] = config.pop(key)
    if kind == "LeakyReLU" and "alpha" in config:
        config["negative_slope"] = config.pop("alpha")
    if kind in ("GRU", "GRUCell"):
        config.setdefault("reset_after", False)
    if kind == "BatchNormalization" and isinstance(config.get("axis"), list) and len(config["axis"]) == 1:
        config["axis"] = config["axis"][0]
    known = {*inspect.signature(cls.__init__).parameters, *_OF_ALL_LAYERS}  # type: ignore[misc]
    return {
        key: _upgrade_value(keras, key, value)
        for key, value in config.items()
        if key in known or (value and key not in _OBSOLETE and (key, value) != ("groups", 1))
    }


def _upgrade_value(keras: Any, key: str, value: Any) -> Any:
    if key == "dtype":  # it was the type of the input, too
        name = value["config"]["name"] if isinstance(value, dict) else value
        return name if "float" in str(name) else None
    if key == "data_format":
        return _DATA_FORMATS.get(value, value)
    if key.endswith("activation") and value == "hard_sigmoid":
        # It was 0.2 x + 0.5, and is x / 6 + 0.5 now. As layers, the old one can be saved and loaded by Keras alone.
        return keras.layers.Pipeline([keras.layers.Rescaling(0.2, 0.5), keras.layers.ReLU(max_value=1.0)])
    if key.endswith("_initializer") and isinstance(value, str):
        return _INITIALIZERS.get(value, value)
    if isinstance(value, dict) and value.get("class_name") != "__tuple__":
        return _upgrade_object(keras, key, value)
    return _as_tuples(value)


def _upgrade_object(keras: Any, key: str, value: Config) -> Any:
    if value.get("type") == "ndarray":
        return value["value"]
    if "class_name" in value:
        settings = {name: item for name, item in value["config"].items() if name != "dtype"}
        return {"class_name": value["class_name"], "config": settings}
    if key.endswith("_regularizer") and value.keys() & {"l1", "l2"}:
        return keras.regularizers.L1L2(value.get("l1", 0.0), value.get("l2", 0.0))
    if key.endswith("_constraint"):
        settings = {"max_value" if name == "m" else name: item for name, item in value.items() if name != "name"}
        return {"class_name": value["name"], "config": settings}
    return value


def _as_tuples(value: Any) -> Any:
    if isinstance(value, dict) and value.get("class_name") == "__tuple__":
        value = value["items"]
    return tuple(map(_as_tuples, value)) if isinstance(value, list) else value
