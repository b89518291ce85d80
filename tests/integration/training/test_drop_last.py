"""`drop_last` for files, arrays and datasets."""

import pytest
import torch
from torch import nn

import nnlo
from nnlo.algos import MODES
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import DataError, OptionsError
from tests.support.drop_last import BATCH, OPTIONS, make_data, make_loader, make_model, make_samples, train_plainly
from tests.support.large_files import CLASSES, small_limits, write_files


def fit(data, ranks=4, **options):
    model = make_model()
    history = nnlo.fit(model, data, comm=VirtualWorld(ranks), **OPTIONS | options)
    return model.state_dict(), history


@pytest.mark.sampled(5)
@pytest.mark.parametrize("mode", list(MODES))
def test_each_mode_trains_as_on_a_data_loader(mode, tmp_path):
    options = {"mode": mode, "lr": None, "seed": 1}
    expected, loader_history = fit(make_loader(47), drop_last=False, **options)
    assert "drop_last" not in loader_history["arguments"]
    weights, history = fit(make_data("files", 47, tmp_path), shuffle=False, **options)
    assert history["arguments"]["drop_last"] is True
    assert history["train_samples"] == loader_history["train_samples"]
    torch.testing.assert_close(weights, expected)


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("chunk_rows", "count", "options"),
    [
        (None, 103, {}),
        (None, 201, {}),
        (None, 611, {"preload_data": 1}),
        (None, 601, {"split_batches": True}),
        (40, 611, {"split_batches": True}),
        (40, 601, {}),
    ],
)
def test_each_epoch_drops_other_samples(chunk_rows, count, options, tmp_path):
    seen = [[], [], []]

    def step(model, batch):
        seen[nnlo.get_worker_info().epoch] += map(tuple, batch[0].tolist())
        return nn.functional.cross_entropy(model(batch[0]), batch[1])

    files = write_files(tmp_path, [count], chunk_rows)
    options = {"batch": 50, "epochs": 3, "seed": 1, "verbose": False, **options}
    with small_limits():
        nnlo.fit(nn.Linear(8, CLASSES), files, step=step, drop_last=True, comm=VirtualWorld(4), **options)
    for samples in seen[1:]:  # the first epoch also has those of the trial step
        assert len(samples) == len(set(samples)) == count // 50 * 50
    assert set(seen[1]) != set(seen[2])


def test_a_small_buffer_leaves_no_sample_out_for_good(tmp_path):
    seen = set()

    def step(model, batch):
        seen.update(batch[0][:, 0].tolist())
        return model(batch[0]).square().mean()

    fit(make_data("files", 29, tmp_path), step=step, loss=None, shuffle_buffer=BATCH, epochs=6, seed=1)
    assert len(seen) == 29


@pytest.mark.parametrize("kind", ["files", "arrays"])
def test_a_split_validates_all_its_samples(kind, tmp_path):
    _, history = fit(make_data(kind, 40, tmp_path), train_split=0.5)
    assert (history["train_samples"], history["val_samples"]) == (18, 20)


@pytest.mark.parametrize("kind", ["files", "arrays"])
def test_a_run_resumes_within_an_epoch_on_more_ranks(kind, tmp_path):
    data = make_data(kind, 29, tmp_path)
    options = {"optimizer": "sgd", "shuffle": False, "split_batches": True}
    fit(data, 2, epochs=None, rounds=3, checkpoint=tmp_path / "saved", **options)
    weights, _ = fit(data, restore=tmp_path / "saved", **options)
    torch.testing.assert_close(weights, train_plainly(29)[0].state_dict())
    with pytest.raises(OptionsError, match=r"the saved run had .*drop.last"):
        fit(data, restore=tmp_path / "saved", drop_last=False, **options)


@pytest.mark.parametrize("kind", ["files", "arrays"])
def test_too_few_samples_for_a_batch_are_refused(kind, tmp_path):
    with pytest.raises(DataError, match="drop_last leaves no batch of 6 samples"):
        fit(make_data(kind, 5, tmp_path))


def test_it_is_refused_where_it_has_no_effect():
    with pytest.raises(OptionsError, match="let your DataLoader"):
        fit(make_loader(29))
    with pytest.raises(OptionsError, match=r"drop.last.* does not go with .*all"):
        fit(make_samples(29), batch="all", mode="allreduce")


def search(build, space, **options):
    data = make_samples(29)
    settings = {"batch": BATCH, "epochs": 2, "loss": "mse", "optimizer": "sgd", "shuffle": False, "verbose": False}
    return nnlo.search(build, {"lr": [OPTIONS["lr"]], **space}, data, data, **settings, **options).best_value


def test_a_search_gives_it_to_its_trials():
    assert search(make_model, {}, drop_last=True) == pytest.approx(train_plainly(29)[1])


@pytest.mark.parametrize(("space", "keywords"), [({"drop_last": [True]}, {}), ({}, {"drop_last": True})])
def test_a_parameter_of_that_name_reaches_build_alone(space, keywords):
    def build(drop_last):
        assert drop_last is True
        return make_model()

    assert search(build, space, **keywords) == search(make_model, {})
