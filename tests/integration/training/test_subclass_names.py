"""The private names of the classes that users subclass are the user's: none of nnlo's can collide with them."""

import copy
import pickle

import h5py
import numpy as np
import pytest
import torch

import nnlo
from tests.support.hdf5 import copy_file

BASES = (nnlo.Data, nnlo.ModelBuilder, nnlo.Callback)
EXPORTED = [getattr(nnlo, name) for name in nnlo.__all__]
#: The private names of Data and H5Data in release 0.10.0.
FORMER_NAMES = """_load _convert _guard _check_weights _check_batches _file_names _worker _features _labels _weights
_names_prefix _renamed _handles _file_versions _selections _cache_bytes _metadata_bytes _chunk_rows _kept_labels _shared
_pid _find_largest _read _read_sides _count_samples _select _list_datasets _list_file_ids _limit_caches _use_file
_use_layout _open _drop_if_changed _drop_outdated _drop_handle _close _close_datasets""".split()  # noqa: SIM905


def list_private_names(value):
    names = (name for name in dir(value) if name.startswith("_") and not name.endswith("__"))
    return [name for name in names if not name.startswith("_H5Data__")]


class Loaded(nnlo.Data):
    def load_data(self, file):
        with h5py.File(file) as handle:
            return handle["features"][:], handle["labels"][:]


class Generated(Loaded):
    def generate_data(self):
        yield from super().generate_data()


class Linear(nnlo.ModelBuilder):
    def build_model(self):
        torch.manual_seed(0)
        return torch.nn.Linear(3, 2)


@pytest.fixture(autouse=True)
def samples(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    x = np.random.default_rng(0).normal(size=(24, 3))
    with h5py.File("samples.h5", "w") as file:
        file["features"] = x
        file["labels"] = (x[:, 0] > 0).astype(np.int64)


def train(data, builder, callbacks=()):
    lists = ["samples.h5"], [copy_file("samples.h5")]
    manager = nnlo.MPIManager(None, data, nnlo.Algo("sgd"), builder, 2, *lists, output=None, callbacks=callbacks)
    return [(epoch["loss"], epoch["val_loss"]) for epoch in manager.train()["epochs"]]


@pytest.mark.parametrize("cls", [cls for cls in EXPORTED if isinstance(cls, type) and issubclass(cls, BASES)])
def test_the_classes_have_no_private_names(cls):
    assert list_private_names(cls) == []


@pytest.mark.slow
@pytest.mark.parametrize("base", [Loaded, Generated, nnlo.H5Data])
def test_a_training_sets_no_private_names_on_the_objects_or_their_copies(base):
    objects = [Linear(), nnlo.Callback()]

    class Watched(base):
        def __new__(cls, *arguments):
            objects.append(super().__new__(cls))
            return objects[-1]

    train(Watched(4), objects[0], [objects[1]])
    assert len(objects) > 3
    assert [name for value in objects for name in list_private_names(value)] == []


@pytest.mark.slow
@pytest.mark.parametrize("base", [Loaded, Generated, nnlo.H5Data])
def test_a_subclass_may_use_the_names_that_were_ours(base):
    own = dict.fromkeys(FORMER_NAMES, "the user's")
    data = type(base.__name__, (base,), own)(4)
    vars(data).update(own)
    assert train(data, Linear()) == train(base(4), Linear())
    assert vars(data).items() >= own.items()


@pytest.mark.parametrize("clone", [copy.copy, copy.deepcopy, lambda data: pickle.loads(pickle.dumps(data))])
def test_a_copy_has_its_own_files_and_worker(clone):
    data = Loaded(4)
    data.set_file_names(["a"])
    data.worker = 2
    twin = clone(data)
    assert (twin.file_names, twin.worker) == (["a"], 2)
    twin.file_names = ["b"]
    twin.worker = 1
    assert (data.file_names, data.worker) == (["a"], 2)
