"""With `sample_sizes`, batches are sorted and cut by size, and the training stays the same."""

import json
import random
import re

import h5py
import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset, Subset, TensorDataset

import nnlo
from nnlo.comm.costs import Costs, Fault, FaultKind
from nnlo.comm.virtual import VirtualWorld
from nnlo.data import buffer
from nnlo.data.cut import balance_parts, divide_rows
from nnlo.errors import NnloError, OptionsError
from nnlo.optimize.journal import read_trial_journal
from tests.support.driving import prepare_folder, refusal, run_driver
from tests.support.loops import plain_sgd, running, take_step, warnings_of_nnlo
from tests.support.sized import Graphs, Sentences, draw_sizes
from tests.support.split_cases import FORMS, Case, Stream, assert_same_training, assert_same_weights

WITH_INDICES = [seed for seed, form in enumerate(FORMS) if not re.search("stream|ready|generate_data", form)]
SIZES = np.array(draw_sizes(40))
#: A sample's features are its index and its size.
X = torch.tensor(np.stack([np.arange(40), SIZES], 1), dtype=torch.float64)
Y = torch.arange(40) % 2


class Noisy(Dataset):
    def __len__(self):
        return len(X)

    def __getitem__(self, row):
        return X[row] / 40 + torch.rand(()) + np.random.rand() + random.random(), Y[row]


class Watched(nn.Linear):
    """Notes the features of each training call."""

    calls = None

    def forward(self, x):
        if self.training:
            Watched.calls.append(x.tolist())
        return super().forward(x / 40)


class Begin(nnlo.Callback):
    def on_train_begin(self, logs):
        Watched.calls.clear()


def fit(data, workers=0, **changes):
    Watched.calls = []
    torch.manual_seed(0)
    model = Watched(2, 2).double()
    options = {"split_batches": True, "sample_sizes": SIZES, "epochs": 1, "verbose": False, "callbacks": [Begin()]}
    options |= {"optimizer": "sgd", "comm": VirtualWorld(1 + workers) if workers else None}
    return model.state_dict(), nnlo.fit(model, data, **options | changes)


def write_files(folder, **changes):
    """Two files, with the sizes as a dataset and as a column of a table."""
    paths = [folder / "a.h5", folder / "b.h5"]
    for path, rows in zip(paths, (slice(25), slice(25, 40)), strict=True):
        table = np.rec.fromarrays([*X[rows].T.numpy(), Y[rows].numpy()], names="index,atoms,kind")
        with h5py.File(path, "w") as file:
            file.update({"features": X[rows], "labels": Y[rows], "sizes": SIZES[rows], "table": table} | changes)
    return paths


def assert_sorted_calls(count):
    assert len(Watched.calls) == count
    for call in Watched.calls:
        assert call == sorted(call, key=lambda sample: sample[1])


@pytest.mark.parametrize("kind", [Sentences, Graphs])
def test_one_process_and_three_workers_have_the_weights_of_a_plain_loop(kind):
    task = kind()
    expected = task.train_plainly()
    assert_same_weights(task.train_by_fit(None), expected)
    assert_same_weights(task.train_by_fit(VirtualWorld(4), batch_shares=[1, 3, 2]), expected)
    with running(split_batches=True) as run:
        assert_same_weights(task.train_by_loop(run), expected)


@pytest.mark.parametrize("fixed", [False, True])
def test_micro_batches_keep_the_weights(fixed):
    task = Sentences()
    weights = task.train_by_fit(VirtualWorld(3), micro_batch=3, fixed_micro_batches=fixed)
    assert_same_weights(weights, task.train_plainly())


@pytest.mark.sampled(1)
@pytest.mark.parametrize("seed", WITH_INDICES)
def test_any_form_of_data_trains_as_without_sizes_also_after_a_resume_or_a_lost_worker(seed, tmp_path):
    case = Case(seed, tmp_path)
    case.write_file()
    sizes = {"sample_sizes": draw_sizes(len(case.x))}
    expected = case.fit(None)
    resumed = case.fit(VirtualWorld(4), **case.interrupt(VirtualWorld(3), **sizes), **sizes)
    assert_same_training(resumed, expected)
    world = VirtualWorld(4, costs=Costs(compute=1e-3, notice=0.02), faults=[Fault(2, 3, FaultKind.DIE)])
    bereft = case.fit(world, **sizes)
    assert len(bereft[1]["lost"]) == 1
    assert_same_training(bereft, expected)


def test_each_sample_keeps_its_seed():
    expected, _ = fit(Noisy(), batch=10, sample_sizes=None)
    assert_same_weights(fit(Noisy(), 3, batch=10)[0], expected)


def test_one_process_sorts_stably_and_its_micro_batches_follow():
    fit(DataLoader(TensorDataset(X, Y), 20), micro_batch=5)
    rows = [int(sample[0]) for call in Watched.calls for sample in call]
    assert rows == [row for start in (0, 20) for row in sorted(range(start, start + 20), key=SIZES.__getitem__)]


@pytest.mark.parametrize(
    ("data", "options", "batches"),
    [
        (TensorDataset(X, Y), {"batch": 10, "train_split": 0.75}, 3),
        (Subset(TensorDataset(X, Y), range(39, 9, -1)), {"batch": 10, "sample_sizes": SIZES[39:9:-1]}, 3),
        (DataLoader(TensorDataset(X, Y), 10, sampler=range(39, 9, -1)), {}, 3),
        (DataLoader(TensorDataset(X, Y), batch_sampler=[[9, 3, 30, 1], [5, 4, 38]]), {}, 2),
    ],
)
def test_the_sizes_follow_the_indices_of_the_dataset(data, options, batches):
    fit(data, **options)
    assert_sorted_calls(batches)


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    "options",
    [
        {"sample_sizes": "sizes"},
        {"sample_sizes": "sizes", "shuffle": False},
        {"sample_sizes": "sizes", "shuffle_buffer": 16, "preload_data": 1},
        {"sample_sizes": "atoms", "feature_columns": "index,atoms", "label_columns": "kind"}
        | {"features_name": "table", "labels_name": "table"},
        {"sample_sizes": SIZES},
    ],
)
def test_the_samples_of_files_are_sorted(options, tmp_path, monkeypatch):
    monkeypatch.setattr(buffer, "KEPT_BYTES", 0)
    options |= {"batch": 10, "train_split": 0.75}
    files = write_files(tmp_path)
    fit(files, **options)
    assert_sorted_calls(3)
    assert_same_training(fit(files, 3, **options), fit(files, **options | {"sample_sizes": None}))


def test_the_driver_takes_the_name_of_a_dataset(tmp_path, monkeypatch, capsys):
    prepare_folder(tmp_path, monkeypatch)
    said = refusal(capsys)("--split-batches", "--sample-sizes", "atoms")
    assert "a.h5: has no dataset 'atoms': it has features, labels (--sample-sizes)" in said
    assert run_driver("--split-batches", "--sample-sizes", "labels")["arguments"]["sample_sizes"] == "labels"


def test_batchnorm_gets_two_samples():
    model = nn.Sequential(nn.BatchNorm1d(2), Watched(2, 2)).double()
    options = {"split_batches": True, "sync_batchnorm": False, "epochs": 1, "verbose": False, "callbacks": [Begin()]}
    Watched.calls = []
    nnlo.fit(model, (X, Y), batch=10, sample_sizes=10.0 ** np.arange(-20, 20), comm=VirtualWorld(4), **options)
    assert min(map(len, Watched.calls)) == 2
    fit((X, Y), 3, batch=10, sample_sizes=10.0 ** np.arange(-20, 20))
    assert min(map(len, Watched.calls)) == 1


def test_the_first_line_has_the_expected_gain(capsys):
    # Each half of a batch has a sample of size 5. Padded, equal parts cost 5 * 5, and the cut by size 2 * 5.
    # Without padding, they cost 5 + 4 and 5 + 5.
    fit(DataLoader(TensorDataset(X, Y), 10), 2, sample_sizes=[5, 1, 1, 1, 1] * 8, verbose=True)
    first_line = "".join(capsys.readouterr()).splitlines()[0]
    assert "expected 2.50 times as fast if each part is padded by itself, and 0.90 without padding" in first_line


REFUSED = [
    ({"sample_sizes": SIZES[1:]}, "has 39 numbers, and the training data have 40 samples"),
    ({"sample_sizes": [-1, *SIZES[1:]]}, "the size in row 0 is -1"),
    ({"sample_sizes": [1, np.nan, *SIZES[2:]]}, "the size in row 1 is nan"),
    ({"sample_sizes": np.ones((40, 2))}, r"the shape \(40, 2\)"),
    ({"sample_sizes": len}, "give a number of 0 or more for each sample"),
    ({"split_batches": False}, "is for the parts of a global batch"),
    ({"collate_whole": True}, "pads every part"),
    ({"batch_shares": "auto"}, "list the shares"),
    ({"data": DataLoader(Stream(list(zip(X, Y, strict=True))), 10)}, "not a stream"),
    ({"data": DataLoader([(X, Y)] * 40, None)}, "ready batches"),
]


@pytest.mark.parametrize(("changes", "message"), [*REFUSED, ({"sample_sizes": "atoms"}, "give fit.. an array")])
def test_fit_refuses_bad_input(changes, message):
    with pytest.raises(OptionsError, match=message) as raised:
        fit(**{"data": DataLoader(Noisy(), 10)} | changes)
    assert "sample_sizes" in str(raised.value)


@pytest.mark.parametrize(("changes", "message"), [*REFUSED, ({"train": False}, "describes a training loader")])
def test_a_loop_refuses_bad_input(changes, message):
    options = {"split_batches": True, "sample_sizes": SIZES, "data": DataLoader(Noisy(), 10), "train": None} | changes
    keywords = {name: options.pop(name) for name in ("sample_sizes", "train")}
    loader = options.pop("data")
    with pytest.raises(OptionsError, match=message), running(**options) as run:
        run.prepare(loader, **keywords)


@pytest.mark.parametrize(
    ("sizes", "message"),
    [(np.ones(25), r"b\.h5: 'sizes' has 25 numbers for 15 samples"), (-np.ones(25), r"a\.h5: 'sizes'.* row 0 is -1")],
)
def test_a_file_with_bad_sizes_is_named(sizes, message, tmp_path):
    with pytest.raises(NnloError, match=message):
        fit(write_files(tmp_path, sizes=sizes), 2, sample_sizes="sizes")


def test_a_loop_is_warned_if_only_one_of_two_loaders_is_sorted():
    model = nn.Linear(2, 2).double()
    with warnings_of_nnlo() as warnings, running(split_batches=True) as run:
        model, optimizer, features = run.prepare(model, plain_sgd(model), DataLoader(X, 10), sample_sizes=SIZES)
        labels = run.prepare(DataLoader(Y, 10), train=True)
        for batch in zip(features, labels, strict=True):
            take_step(run, model, optimizer, batch)
    assert ["sorts the batches of only one" in text for text in warnings] == [True]


def test_a_name_is_refused_for_files_of_another_format(tmp_path):
    class Archives(nnlo.Data):
        def load_data(self, file):
            with np.load(file) as archive:
                return archive["x"], archive["y"]

    np.savez(tmp_path / "a.npz", x=X, y=Y, sizes=SIZES)
    data = Archives(10)
    data.set_file_names([str(tmp_path / "a.npz")])
    with pytest.raises(OptionsError, match=r"a\.npz is not one: drop it, or give fit.. an array"):
        fit(data, sample_sizes="sizes")


def search(folder, sizes, **options):
    options |= {"split_batches": True, "sample_sizes": sizes, "epochs": 1, "verbose": False, "checkpoint": folder}
    return nnlo.search(lambda: nn.Linear(2, 2).double(), {"lr": [0.1, 0.2]}, (X, Y), (X, Y), **options)


def test_a_search_resumes_with_the_same_sizes_in_any_form(tmp_path):
    search(tmp_path, list(SIZES), trials=1)
    assert read_trial_journal(tmp_path).settings["training"]["sample_sizes"].startswith("<checksum ")
    with pytest.raises(OptionsError, match="is of another search: sample_sizes is"):
        search(tmp_path, list(SIZES[::-1]), trials=2, opt_restore=True)
    assert len(search(tmp_path, torch.tensor(SIZES), trials=2, opt_restore=True).trials) == 2


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("sizes", "stored"), [(SIZES.tolist(), SIZES.tolist()), (range(40), "range()")])
def test_a_search_resumes_whose_journal_has_no_checksum_of_the_sizes(sizes, stored, tmp_path):
    search(tmp_path, sizes, trials=1)
    journal = read_trial_journal(tmp_path)
    checksum = json.dumps(journal.settings["training"]["sample_sizes"])
    journal.path.write_text(journal.path.read_text().replace(checksum, json.dumps(stored)))
    assert read_trial_journal(tmp_path).settings["training"]["sample_sizes"] == stored
    assert len(search(tmp_path, sizes, trials=2, opt_restore=True).trials) == 2


def test_a_search_gives_sample_sizes_to_a_build_that_has_this_parameter():
    seen = []

    def build(width, sample_sizes):
        seen.append(sample_sizes)
        return nn.Linear(2, 2).double()

    nnlo.search(build, {"width": [1, 2]}, (X, Y), (X, Y), sample_sizes=[10, 5], trials=1, epochs=1, verbose=False)
    assert seen[-1] == [10, 5]


def test_the_cut_ends_for_sizes_that_hardly_differ():
    parts = balance_parts(divide_rows(6, (1,) * 4, 1), [1e9 + more for more in (0, 1, 1, 2, 4, 5)], (1,) * 4, 1)
    assert sorted(rows.stop - rows.start for rows in parts) == [1, 1, 2, 2]


def test_a_loop_sorts_keys_that_are_tensors():
    with running(split_batches=True, batch=20) as run:
        loader = DataLoader(TensorDataset(X, Y), None, sampler=torch.arange(40).split(20))
        sizes = [x[:, 1].tolist() for x, _ in run.prepare(loader, sample_sizes=SIZES)]
    assert sizes == [sorted(SIZES[:20]), sorted(SIZES[20:])]


def test_init_says_where_the_sizes_belong():
    with pytest.raises(OptionsError, match=r"give it to run\.prepare"):
        nnlo.init(split_batches=True, sample_sizes=SIZES)
