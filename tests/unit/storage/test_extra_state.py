"""Entries of a state_dict that are no tensors come back from both files of weights."""

import pickle
from argparse import Namespace
from collections import Counter, defaultdict, namedtuple
from dataclasses import dataclass
from enum import Enum
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import save_file
from sklearn.preprocessing import StandardScaler

from nnlo.errors import DataError
from nnlo.model.weight_files import load_weights
from nnlo.storage.io.packed_state import pack_state, unpack_state
from nnlo.storage.io.weights import WeightFiles, copy_state_dict, write_weights
from nnlo.storage.serialize import deserialize, serialize
from nnlo.tensors.module_state import encode_extra, read_extra, write_encoded_extra
from nnlo.tensors.pt_files import PickledEntry

Unit = Enum("Unit", "EV HARTREE")
Range = namedtuple("Range", "low high")
FUNCTIONS = [torch.nn.functional.gelu, lambda x: x, torch.nn.Conv2d, torch.nn.Tanh()]


@dataclass(frozen=True)
class Settings:
    cutoff: float
    unit: Unit


class Model(torch.nn.Linear):
    def __init__(self, extra):
        super().__init__(2, 2)
        self.extra = extra

    def get_extra_state(self):
        return self.extra

    def set_extra_state(self, extra):
        self.extra = extra


@pytest.fixture
def files(tmp_path):
    return WeightFiles(tmp_path / "w.safetensors", tmp_path / "w.pt")


@pytest.mark.parametrize("kind", WeightFiles._fields)
@pytest.mark.parametrize(
    ("saved", "initial"),
    [
        ({1: (2.5, None), "å": [float("inf"), b"x", 1j, {3}, torch.float16, torch.device("cpu")]}, None),
        ({"mean": torch.arange(6.0).view(2, 3).T, "count": torch.tensor(3), "none": torch.zeros(0, 2)}, {}),
        (torch.ones(3), torch.ones(0)),
        ([np.arange(4, dtype="f4")[::-1], np.float64(2), np.array(["H", "He"]), Path("a")], None),
        ({"layers": FUNCTIONS, "modes": 8}, {"layers": FUNCTIONS, "modes": 4}),
        (Namespace(settings=Settings(5.0, Unit.EV)), Namespace(settings=Settings(1.0, Unit.HARTREE))),
        ({Unit.EV: Range(1, 2), "seen": Counter("aab")}, {Unit.EV: Range(0, 0), "seen": Counter()}),
    ],
    ids=["plain", "tensors", "resized", "numpy", "functions", "objects", "containers"],
)
def test_extra_state_is_restored(files, kind, saved, initial):
    trained = Model(saved)
    write_weights(files, trained)
    model = Model(initial)
    load_weights(model, getattr(files, kind))
    assert repr(model.extra) == repr(saved)
    assert torch.equal(model.weight, trained.weight)


@pytest.mark.parametrize("saved", [np.arange(3.0), Namespace(cutoff=5.0), {"activation": torch.nn.functional.gelu}])
def test_torch_gives_the_objects_that_a_model_needs(files, saved):
    write_weights(files, Model(saved))
    model = Model(None)
    model.load_state_dict(torch.load(files.pt, weights_only=False))
    assert repr(model.extra) == repr(saved)


@pytest.mark.parametrize("saved", [np.arange(3.0), Settings(5.0, Unit.EV), Range(1, torch.ones(2)), bytearray(b"a")])
def test_the_allow_list_for_plain_torch_is_enough(files, saved):
    write_weights(files, Model(saved))
    arrays = [np.ndarray, np.dtype, np.dtypes.Float64DType, np.ones(1).__reduce__()[0]]
    with torch.serialization.safe_globals([Settings, Unit, Range, getattr, *arrays]):
        assert repr(torch.load(files.pt, weights_only=True)["_extra_state"]) == repr(saved)


def list_restored(files, saved):
    """The extra state that comes back from both files, from plain torch, and from a checkpoint's two forms of it."""
    write_weights(files, Model(saved))
    models = [Model(None) for _ in range(5)]
    load_weights(models[0], files.safetensors)
    load_weights(models[1], files.pt)
    models[2].load_state_dict(torch.load(files.pt, weights_only=True))
    trees = [encode_extra(read_extra(Model(saved))), pack_state(copy_state_dict(Model(saved)))]
    encoded, packed = deserialize(serialize(trees), "checkpoint")
    write_encoded_extra(models[3], encoded)
    models[4].load_state_dict(unpack_state(packed, is_trusted=False))
    return [model.extra for model in models]


@pytest.mark.parametrize("saved", [{b"": [b"", (b"",), {b""}], "seen": Counter([b""])}, b""])
def test_empty_bytes_are_restored(files, saved):
    assert list_restored(files, saved) == [saved] * 5


def test_nnlo_reads_the_empty_bytes_of_release_0_14(files):
    torch.save(copy_state_dict(Model(b"")), files.pt)
    model = Model(None)
    load_weights(model, files.pt)
    assert model.extra == b""


def test_large_extra_state_stays_out_of_the_header(files, monkeypatch):
    monkeypatch.setattr("nnlo.tensors.extra_state._MOST_CHARACTERS", 1000)
    saved = {"index": bytes(range(256)) * 10, "text": "å" * 2000, "ids": list(range(2000))}
    assert list_restored(files, saved) == [saved] * 5
    assert int.from_bytes(files.safetensors.read_bytes()[:8], "little") < 1000


def test_nnlo_reads_beside_an_incomplete_allow_list(files):
    write_weights(files, Model(np.arange(3.0)))
    model = Model(None)
    with torch.serialization.safe_globals([np.dtype]):
        allowed = set(torch.serialization.get_safe_globals())
        load_weights(model, files.pt)
        assert set(torch.serialization.get_safe_globals()) == allowed
    assert model.extra.tolist() == [0, 1, 2]


def test_nnlo_reads_a_container_that_weights_only_refuses(files):
    write_weights(files, Model(defaultdict(list, mean=np.ones(1))))
    model = Model(defaultdict(list))
    load_weights(model, files.pt)
    assert model.extra == {"mean": 1}


def test_a_file_with_pickled_entries_opens(files):
    torch.save(copy_state_dict(Model(Namespace(cutoff=5.0))), files.pt)
    model = Model(Namespace())
    load_weights(model, files.pt)
    assert model.extra.cutoff == 5


class Converting(Model):
    def set_extra_state(self, extra):
        self.extra = np.asarray(extra)


class Ignoring(Model):
    def set_extra_state(self, extra):
        """The extra state only records how the model was built."""


@pytest.mark.parametrize(
    ("kind", "saved", "initial"),
    [(Model, {"modes": (8, b"x")}, None), (Converting, np.arange(3.0), None), (Ignoring, FUNCTIONS[0], FUNCTIONS[0])],
)
def test_a_model_that_takes_plain_values_loads_with_weights_only(files, kind, saved, initial):
    write_weights(files, kind(saved))
    model = kind(initial)
    model.load_state_dict(torch.load(files.pt, weights_only=True))
    assert repr(model.extra) == repr(saved)


def test_nnlo_unpickles_no_entry(files):
    torch.save({**Model(None).state_dict(), "_extra_state": PickledEntry(pickle.dumps(1))}, files.pt)
    with pytest.raises(DataError, match="holds more than tensors"):
        load_weights(Model(None), files.pt)


def test_a_scaler_comes_back_fitted(files):
    write_weights(files, Model(StandardScaler().fit([[1.0], [5.0]])))
    model = Model(StandardScaler())
    load_weights(model, files.safetensors)
    assert model.extra.transform([[7.0]]) == 2


def test_no_class_is_taken_from_the_file(files):
    write_weights(files, Model(Settings(5.0, Unit.EV)))
    with pytest.raises(DataError, match="the file has Settings, the model NoneType"):
        load_weights(Model(None), files.pt)


def test_an_object_that_cannot_be_saved_is_named(files, caplog):
    write_weights(files, Model(np.random.default_rng()))
    assert "the Generator in the model's state_dict" in caplog.text


def test_a_file_with_tensors_alone_leaves_the_extra_state(files, caplog):
    save_file(torch.nn.Linear(2, 2).state_dict(), files.safetensors)
    model = Model({"modes": 4})
    load_weights(model, files.safetensors)
    assert model.extra == {"modes": 4}
    assert "lacks _extra_state" in caplog.text
