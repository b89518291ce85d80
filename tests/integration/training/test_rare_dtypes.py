"""Checkpoints and files of weights hold the dtypes that safetensors lacks."""

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from nnlo.loop.weight_files import _read_shards, save_weights
from nnlo.model.weight_files import load_weights
from nnlo.storage.io.weights import WeightFiles, write_weights
from nnlo.storage.serialize import read_outline, read_tree, write_tree
from tests.support.rare_dtypes import DTYPES, Spectral, X, describe, fit, loop, make, train_plainly

pytestmark = pytest.mark.filterwarnings("ignore:ComplexHalf", "ignore:Casting complex")


@pytest.mark.parametrize("train", [fit, loop])
def test_a_resumed_run_equals_a_plain_loop(train, tmp_path):
    plain, plain_optimizer, loader = make()
    train_plainly(plain, plain_optimizer, loader, range(2))
    for epochs in (1, 2):
        model, optimizer, loader = make()
        train(model, optimizer, loader, epochs, checkpoint=tmp_path, restore="auto", verbose=False)
    assert describe(model.state_dict()) == describe(plain.state_dict())
    for own, expected in zip(model.parameters(), plain.parameters(), strict=True):
        assert describe(optimizer.state[own]) == describe(plain_optimizer.state[expected])


def test_files_of_weights(tmp_path):
    saved = Spectral()
    of_fit = WeightFiles(tmp_path / "fit.safetensors", tmp_path / "fit.pt")
    of_loop = tmp_path / "loop.safetensors"
    write_weights(of_fit, saved)
    save_weights(saved, of_loop, writes=True)
    for read, path in [*((load_weights, path) for path in (*of_fit, of_loop)), (_read_shards, of_loop)]:
        model = Spectral(seed=1)
        read(model, path)
        assert describe(model.state_dict()) == describe(saved.state_dict())


@pytest.mark.parametrize("dtype", DTYPES, ids=str)
def test_a_tree_is_read_whole_and_by_rows(dtype, tmp_path):
    table = torch.arange(6.0).view(2, 3).to(dtype).t()
    tree = {"table": table, "conjugate": table.conj(), "scalar": table[1, 1], "empty": table[:0]}
    write_tree(tmp_path / "tree", tree)
    assert describe(read_tree(tmp_path / "tree")) == describe(tree)
    rows = read_outline(tmp_path / "tree")["table"].read_rows(1, 2)
    assert describe({"rows": rows}) == describe({"rows": table[1:]})


def test_prepare_gives_the_state_of_a_used_optimizer_the_dtype_of_the_model():
    model = nn.Linear(4, 1)
    optimizer = torch.optim.Adam(model.parameters())
    train_plainly(model, optimizer, [(X.float(), X[:, :1].float())], range(1))
    with nnlo.init(split_batches=True, verbose=False) as run:
        prepared = run.prepare(model.double(), optimizer, DataLoader(TensorDataset(X, X[:, :1]), 4))
        train_plainly(*prepared, run.epochs(1), run.backward)
    assert optimizer.state[model.weight]["exp_avg"].dtype is torch.float64
