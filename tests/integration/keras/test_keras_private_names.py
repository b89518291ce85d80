"""Keras has each private name that nnlo uses. The upper bound in pyproject.toml rests on these."""

import ast
import importlib
import re
from pathlib import Path

import pytest

pytest.importorskip("keras")

from tests.support.keras_models import keras

pytestmark = pytest.mark.slow

SOURCES = sorted((Path(__file__).parents[3] / "nnlo" / "keras").glob("*.py"))
#: The private attributes, each with an object that has it.
ATTRIBUTES = {
    "_call_has_training_arg": "model",
    "_called": "model",
    "_compile_config": "model",
    "_compile_loss": "model",
    "_compile_metrics": "model",
    "_compute_loss": "model",
    "_direction": "metric",
    "_flat_losses": "compiled loss",
    "_flatten_layers": "model",
    "_fn_kwargs": "loss",
    "_functional": "model",
    "_inputs_struct": "graph",
    "_keras_mask": "masked",
    "_learning_rate": "optimizer",
    "_losses": "model",
    "_moments": "norm",
    "_outputs_struct": "graph",
    "_reduction_axes": "norm",
    "_seed_generators": "model",
    "_trainable": "model",
    "_trainable_variables": "optimizer",
    "_value": "variable",
}
IMPORTS = {
    ("keras.src.backend.common", "global_state"),
    ("keras.src.backend.torch.trainer", "BaseTrainer"),
    ("keras.src.backend.torch.trainer", "Trainer"),
    ("keras.src.metrics.metric", "Metric"),
    ("keras.src.utils.naming", "to_snake_case"),
}
#: Names of torch, Python and nnlo, and the ends of public names.
NOT_OF_KERAS = {"_given_class", "_load_from_state_dict", "_save_to_state_dict", "_replace", "_shared"}
NOT_OF_KERAS |= {"_acc", "_constraint", "_function", "_initializer", "_regularizer"}


@pytest.fixture(scope="module")
def objects():
    norm = keras.layers.BatchNormalization()
    model = keras.Sequential([keras.Input((2,)), norm])
    model.compile("sgd", "mse", metrics=["mae"])
    inputs = keras.Input((2,))
    return {
        "model": model,
        "graph": keras.Model(inputs, norm(inputs)),
        "compiled loss": model._compile_loss,
        "norm": norm,
        "optimizer": model.optimizer,
        "variable": norm.gamma,
        "loss": keras.losses.SparseCategoricalCrossentropy(ignore_class=0),
        "metric": keras.metrics.BinaryAccuracy(),
        "masked": keras.layers.Masking()(keras.ops.ones((1, 2, 2))),
    }


@pytest.mark.parametrize("name", ATTRIBUTES)
def test_keras_has_the_attribute(name, objects):
    assert hasattr(objects[ATTRIBUTES[name]], name)


@pytest.mark.parametrize(("module", "name"), sorted(IMPORTS))
def test_keras_has_the_import(module, name):
    assert hasattr(importlib.import_module(module), name)


def test_keras_keeps_its_seeds_and_names_where_nnlo_looks():
    from keras.src.backend.common.global_state import get_global_attribute

    keras.layers.Dense(1)
    keras.random.normal((1,))
    assert get_global_attribute("object_name_uids")["dense"] >= 1
    assert isinstance(get_global_attribute("global_seed_generator"), keras.random.SeedGenerator)


def test_nnlo_uses_no_others():
    names = set()
    imports = set()
    for node in (node for path in SOURCES for node in ast.walk(ast.parse(path.read_text()))):
        match node:
            case ast.Attribute(value, name) if ast.unparse(value) != "self":
                names.add(name)
            case ast.Constant(str(name)):
                names.add(name)
            case ast.ImportFrom(module, aliases) if module.startswith("keras.src"):
                imports |= {(module, alias.name) for alias in aliases}
    assert {name for name in names if re.fullmatch(r"_[a-z]\w+", name)} - NOT_OF_KERAS == ATTRIBUTES.keys()
    assert imports == IMPORTS
