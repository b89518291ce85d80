"""Each entry point gives the loss of a plain loop, for each form of data and each kind of loss."""

import json

import h5py
import pytest
import torch
from safetensors.torch import save_file
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from nnlo.drivers import TrainingDriver
from tests.mpi.bodies import bodies_test
from tests.support.rank_files import shared_folder
from tests.support.scored import BATCH, FILE_FORMS, FORMS, LOSSES, X, Y, build, score_plainly

test = bodies_test(ranks=(1, 3), seconds=120, others=())

MODEL_FILE = """
from tests.support.scored import FORMS, X, Y, Archives, build as get_model

def get_datasets():
    return (X, Y), FORMS[{form!r}]({folder!r})
"""


def write_files(folder, form):
    for number, rows in enumerate((slice(37), slice(37, None))):
        with h5py.File(folder / f"{number}.h5", "w") as file:
            file.update(features=X[rows], labels=Y[rows])
        torch.save((X[rows], Y[rows]), folder / f"{number}.rows")
    save_file(build().state_dict(), folder / "start.safetensors")
    (folder / "net.py").write_text(MODEL_FILE.format(form=form, folder=str(folder)))


def by_validation(comm, folder, form, options):
    options = {"epochs": 1, "lr": 0, "split_batches": True, "verbose": False, **options}
    history = nnlo.fit(build(), (X, Y), FORMS[form](folder), comm=comm, **options)
    return history["epochs"][0]["val_loss"]


def by_evaluate(comm, folder, form, options):
    return nnlo.evaluate(build(), FORMS[form](folder), comm=comm, **options)["loss"]


def by_manager(comm, folder, form, options):
    options = dict(options)
    data = DataLoader(TensorDataset(X, Y), options.pop("batch"))
    keywords = {"val_data": FORMS[form](folder), "val_batch": options.pop("val_batch", None), "output": None}
    builder = nnlo.ModelPytorch(comm, str(folder / "net.py"))
    scores = nnlo.MPIManager(comm, data, nnlo.Algo("sgd", **options), builder, 1, None, None, **keywords).evaluate()
    return scores and scores["val_loss"]


def run_driver(comm, folder, options, ending, *flags):
    """Returns the JSON file with this ending on rank 0."""
    options = {"model": folder / "net.py", "output": folder, "trial_name": "t", **options}
    TrainingDriver.train([*flags, *(f"--{name}={value}" for name, value in options.items())])
    return None if comm.rank else json.loads((folder / f"net_t_{ending}.json").read_text())


def by_evaluate_flag(comm, folder, form, options):
    options = {"evaluate": folder / "start.safetensors", "seed": 0, **options}
    scores = run_driver(comm, folder, options, "evaluation", "--share-validation")
    return scores and scores["val_loss"]


def by_test_data(comm, folder, form, options):
    options = {"test_data": folder / FILE_FORMS[form], "epochs": 1, "lr": 0, **options}
    history = run_driver(comm, folder, options, "history", "--split-batches", "--no-report")
    return history and history["test"]["loss"]


ENTRIES = {each.__name__: each for each in (by_validation, by_evaluate, by_manager, by_evaluate_flag, by_test_data)}
#: --test-data takes only files.
CELLS = [(entry, form) for entry in ENTRIES for form in (FILE_FORMS if entry == "by_test_data" else FORMS)]


def check_cell(comm, entry, form, loss, **sizes):
    with shared_folder(comm) as folder:
        if comm.rank == 0:
            write_files(folder, form)
        comm.Barrier()
        got = ENTRIES[entry](comm, folder, form, LOSSES[loss] | sizes)
        if comm.rank == 0:
            assert got == pytest.approx(score_plainly(loss, sizes.get("val_batch", BATCH)), rel=1e-5)


@pytest.mark.sampled(4)
@pytest.mark.parametrize("loss", LOSSES)
@pytest.mark.parametrize(("entry", "form"), CELLS)
def body_the_loss_is_that_of_a_plain_loop(comm, entry, form, loss):
    check_cell(comm, entry, form, loss, batch=BATCH)


@pytest.mark.sampled(4)
@pytest.mark.parametrize(("entry", "form"), CELLS)
def body_val_batch_sets_another_size(comm, entry, form):
    check_cell(comm, entry, form, "contrastive", batch=BATCH, val_batch=11)
