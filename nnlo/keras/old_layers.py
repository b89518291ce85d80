"""Translates the settings of a layer from Keras 1 and 2 to Keras 3."""

from __future__ import annotations

import inspect
import re
from typing import Any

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


def rename_class(name: str) -> str:
    """The name that a class of Keras 1 or 2 has in Keras 3."""
    return re.sub(r"^(Atrous)?Convolution(?=\dD)", "Conv", name).replace("BatchNormalizationV1", "BatchNormalization")


def upgrade_config(keras: Any, cls: type, config: Config) -> Config:
    """The arguments with which one of Keras' own classes computes what it did with the old `config`."""
    kind = cls.__name__
    config = {_KEYS_OF_KERAS_1.get(key, key): value for key, value in config.items()}
    _upgrade_special_keys(kind, config)
    known = {*inspect.signature(cls.__init__).parameters, *_OF_ALL_LAYERS}  # type: ignore[misc]
    return {
        key: _upgrade_value(keras, key, value)
        for key, value in config.items()
        if key in known or (value and key not in _OBSOLETE and (key, value) != ("groups", 1))
    }


def _upgrade_special_keys(kind: str, config: Config) -> None:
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
