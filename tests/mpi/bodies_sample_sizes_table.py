"""Each form of `sample_sizes`, with each kind of data, wherever the option can be given.

A cell must give the weights that it gives without the option, from batches that are cut by size.
"""

import io
from contextlib import chdir, contextmanager, redirect_stderr, redirect_stdout
from functools import partial
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from torch.utils.data import DataLoader

import nnlo
from nnlo.drivers import OptimizationDriver, TrainingDriver
from nnlo.errors import NnloError
from tests.mpi.bodies import bodies_test
from tests.support import events
from tests.support.events import BATCH, HITS, PARTS, ROWS, Model
from tests.support.jobs import Built
from tests.support.loops import running
from tests.support.rank_files import on_rank_0, shared_folder
from tests.support.split_cases import assert_same_weights

test = bodies_test(ranks=(3,), seconds=60, others=())

FORMS = {"list": HITS.tolist(), "array": HITS, "tensor": torch.tensor(HITS), "name": "nhits", "column": "hits"}
READERS = {"files": "nnlo.H5Data", "Data": "events.Events", "H5Data": "events.H5Events"}
SPLIT = {"train_split": 0.75}
FOLDS = {"n_fold": 2}
FILE_FOLDS = {"n_fold": 2, "fold_by": "files"}
MODEL_FILE = """
import nnlo
from tests.support import events
def get_model():
    return events.Model()
"""


def open_data(kind):
    if kind == "dataset":
        return DataLoader(events.make_dataset(), BATCH, shuffle=True)
    data = {"files": nnlo.H5Data, "Data": events.Events, "H5Data": events.H5Events}[kind](BATCH)
    data.set_file_names(list(ROWS))
    return data


def by_fit(comm, kind, sizes):
    model = Model()
    options = {"split_batches": True, "sample_sizes": sizes, "verbose": False, **SPLIT}
    nnlo.fit(model, open_data(kind), epochs=1, comm=comm, **options)
    return model.state_dict()


def by_manager(comm, kind, sizes):
    model = Model()
    options = {"split_batches": True, "sample_sizes": sizes, "output": None, **SPLIT}
    nnlo.MPIManager(comm, open_data(kind), nnlo.Algo("sgd"), Built(lambda: model), 1, None, None, **options).train()
    return model.state_dict()


def by_loop(comm, kind, sizes):
    model = Model()
    with running(comm, split_batches=True) as run:
        objects = model, torch.optim.SGD(model.parameters(), 0.1), open_data(kind)
        model, optimizer, loader = run.prepare(*objects, sample_sizes=sizes)
        for _ in run.epochs(1):
            for charges, labels in loader:
                optimizer.zero_grad()
                run.backward(torch.nn.functional.cross_entropy(model(charges), labels))
                optimizer.step()
    return model.state_dict()


def by_search(comm, kind, sizes, **options):
    options |= {"split_batches": True, "sample_sizes": sizes, "verbose": False}
    result = nnlo.search(Model, {"lr": [0.1]}, open_data(kind), trials=1, epochs=1, comm=comm, **options)
    return result.best_model.state_dict() | {"value": result.best_value}


def by_search_alone(comm, kind, sizes, **options):
    alone = comm.Split(comm.rank)
    return by_search(alone, kind, sizes, **options) if comm.rank == 0 else None


def by_driver(main, pattern, comm, kind, sizes, **options):
    def write():
        data = "events.make_dataset()" if kind == "dataset" else f"{READERS[kind]}({BATCH})"
        datasets = "" if kind == "files" else f"def get_datasets(): return {data}, None"
        Path("model.py").write_text(MODEL_FILE + datasets)
        Path("space.yaml").write_text("lr: [0.1]")
        Path("train.list").write_text("\n".join(ROWS))

    on_rank_0(comm, write)
    options |= {"model": "model.py", "epochs": 1, "output": "out"}
    options |= {"batch": BATCH, "sample_sizes": sizes, "train_data": None if kind == "dataset" else "train.list"}
    flags = [f"--{name.replace('_', '-')}={value}" for name, value in options.items() if value is not None]
    with redirect_stdout(io.StringIO()), redirect_stderr(io.StringIO()) as said, pytest.raises(SystemExit) as end:
        main([*flags, "--split-batches"])
    lines = "".join(comm.allgather(said.getvalue()))
    if end.value.code:
        [line] = [line for line in lines.splitlines() if line.startswith(("TrainingDriver: ", "OptimizationDriver: "))]
        raise NnloError(line)
    [weights] = Path("out").glob(pattern)
    return load_file(weights)


by_search_driver = partial(
    by_driver, OptimizationDriver.main, "*/best*.safetensors", search_space="space.yaml", num_iterations=1, block_size=2
)
#: For each place: what trains there, and on how many workers.
PLACES = {
    "fit": (by_fit, 3),
    "MPIManager": (by_manager, 3),
    "loop": (by_loop, 3),
    "search alone": (partial(by_search_alone, **SPLIT), 1),
    "folds alone": (partial(by_search_alone, **FOLDS), 1),
    "search": (partial(by_search, block_size=2, **SPLIT), 2),
    "folds": (partial(by_search, block_size=2, **FOLDS), 2),
    "file folds": (partial(by_search, block_size=2, cache_data="cache", **FILE_FOLDS), 2),
    "TrainingDriver": (partial(by_driver, TrainingDriver.main, "*.safetensors", **SPLIT), 3),
    "OptimizationDriver": (partial(by_search_driver, **SPLIT), 2),
    "OptimizationDriver folds": (partial(by_search_driver, **FOLDS), 2),
    "OptimizationDriver file folds": (partial(by_search_driver, **FILE_FOLDS), 2),
}


#: The kinds of data and the forms of sizes at each place. Lists, arrays and tensors take turns.
TABLE = {
    "fit": "dataset:list files:array files:name Data:tensor Data:name H5Data:column",
    "MPIManager": "dataset:tensor files:column Data:array Data:name",
    "loop": "dataset:list dataset:array dataset:tensor",
    "search alone": "dataset:array files:name Data:list",
    "folds alone": "dataset:tensor files:list Data:name",
    "search": "dataset:list dataset:tensor files:array Data:name",
    "folds": "dataset:array files:name Data:tensor Data:column",
    "file folds": "files:list Data:array Data:name",
    "TrainingDriver": "files:name Data:name Data:column H5Data:name",
    "OptimizationDriver": "files:column Data:name",
    "OptimizationDriver folds": "files:name Data:column",
    "OptimizationDriver file folds": "files:name Data:name",
}
CELLS = [(place, *cell.split(":")) for place, cells in TABLE.items() for cell in cells.split()]
_WITHOUT_SIZES = {}


@contextmanager
def in_folder(comm, kind):
    with shared_folder(comm) as folder, chdir(folder):
        on_rank_0(comm, partial(events.write_files, is_ragged=kind != "files"))
        yield


def train(comm, place, kind, sizes):
    """The weights on rank 0, and each global batch as the sizes in each worker's part."""
    function, workers = PLACES[place]
    PARTS.clear()
    with in_folder(comm, kind):
        weights = function(comm, kind, sizes)
    by_worker = sorted(filter(None, comm.allgather(list(PARTS.values()))))
    assert [calls[0][:2] for calls in by_worker] == [(worker, workers) for worker in range(workers)]
    return comm.bcast(weights), [[sizes for _, _, sizes in calls] for calls in zip(*by_worker, strict=True)]


def join(parts):
    return [size for part in parts for size in part]


def find_cost(parts):
    return max(len(part) * max(part) for part in parts)


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("place", "kind", "form"), CELLS)
def body_batches_are_cut_by_size_and_the_weights_stay(comm, place, kind, form):
    key = place, kind == "dataset"  # all readers of files give the same samples
    if key not in _WITHOUT_SIZES:
        _WITHOUT_SIZES[key] = train(comm, place, kind, None)
    expected, equal_batches = _WITHOUT_SIZES[key]
    weights, batches = train(comm, place, kind, FORMS[form])
    assert_same_weights(weights, expected)
    assert list(map(join, batches)) == [sorted(join(parts)) for parts in equal_batches]
    assert list(map(join, batches)) != list(map(join, equal_batches))
    if len(batches[0]) > 1:
        assert sum(map(find_cost, batches)) < sum(map(find_cost, equal_batches))


REFUSED = [
    ("search", "dataset", "short", "has 35 numbers, and the training data have 36 samples: give one for each"),
    ("file folds", "Data", "short", "have 36 samples: give one for each sample of 3 files, in order"),
    ("folds", "dataset", "function", "give a number of 0 or more for each sample"),
    ("search", "dataset", "nhits", "names a dataset in HDF5 files, and none are read"),
    ("TrainingDriver", "dataset", "nhits", "names a dataset in HDF5 files, and none are read"),
    ("TrainingDriver", "Data", "charge", r"a\.h5: 'charge' has \d+ numbers for 10 samples: give --sample-sizes"),
    ("OptimizationDriver", "Data", "atoms", r"a\.h5: has no dataset 'atoms'.* the columns hits, kind"),
]


@pytest.mark.sampled(3)
@pytest.mark.parametrize(("place", "kind", "form", "message"), REFUSED, ids=[" ".join(row[:3]) for row in REFUSED])
def body_sizes_that_do_not_fit_are_refused(comm, place, kind, form, message):
    with in_folder(comm, kind), pytest.raises(NnloError, match=message) as raised:
        PLACES[place][0](comm, kind, {"short": HITS[1:], "function": len}.get(form, form))
    assert "\n" not in str(raised.value)
    assert "sample_sizes" in str(raised.value).replace("-", "_")
