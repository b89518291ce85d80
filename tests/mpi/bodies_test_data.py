"""--test-data is part of the job: the ranks share it, and a job that is stopped in it gives the score next time."""

import json
import shutil
import signal
import sys
from contextlib import chdir, contextmanager
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import h5py
import pytest
import torch
from torch import nn

import nnlo
from nnlo.drivers import OptimizationDriver, TrainingDriver
from nnlo.errors import Finished, Preempted
from nnlo.runtime.status import read_status
from nnlo.runtime.watchdog import VALIDATION, Watchdog
from tests.mpi.bodies import bodies_test
from tests.support.rank_files import shared_folder

test = bodies_test(ranks=(3,), seconds=120, others=())

X = torch.randn(90, 4, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()
MARK = 7.0
TEST_X = X.index_fill(1, torch.tensor(3), MARK)
FLAGS = [
    *("--model=net.py", "--train-data=train.h5", "--val-data=wrong.h5", "--test-data=test.h5"),
    *("--batch=10", "--epochs=2", "--stall-timeout=500"),
]
SAVING = ["--split-batches", "--share-validation", "--checkpoint=cp"]
SHARED = [30, 30, 30]
ALONE = [90, 0, 0]

MODEL_FILE = """
import nnlo
import test_data_spy
from torch import nn

class Net(nn.Linear):
    def forward(self, x):
        test_data_spy.see(x)
        return self.scale * super().forward(x)

def get_model():
    model = Net(4, 2)
    model.scale = 1.0
    return model

class Idle(nnlo.Callback):
    def on_epoch_end(self, epoch, logs):
        pass

class Late(nnlo.Callback):
    def on_epoch_end(self, epoch, logs):
        self.manager.model.scale = 2.0 + epoch

class Last(nnlo.Callback):
    def on_train_end(self, logs):
        self.manager.model.scale = 3.0
"""


@contextmanager
def open_job(comm):
    """Enters a folder with the files. The result counts the test rows that this rank scores under a watchdog."""

    def see(x):
        watchdog = Watchdog.current
        if x[0, 3] != MARK or watchdog.work[-1].activity != VALIDATION:
            return
        assert watchdog.seconds == 500
        spy.rows += len(x)
        spy.states.add(read_status(Path("cp")).get("state"))
        if spy.signals:
            spy.signals = False
            signal.raise_signal(signal.SIGUSR1)

    spy = sys.modules["test_data_spy"] = SimpleNamespace(see=see, rows=0, states=set(), signals=False)
    with shared_folder(comm) as folder, chdir(folder):
        if comm.rank == 0:
            for name, x, y in (("train", X, Y), ("wrong", X, 1 - Y), ("test", TEST_X, Y)):
                with h5py.File(f"{name}.h5", "w") as file:
                    file.update(features=x, labels=y)
            Path("net.py").write_text(MODEL_FILE)
            Path("space.json").write_text('{"lr": {"low": 0.05, "high": 0.1}}')
        comm.Barrier()
        yield spy


def check_score(comm, scale=1.0, scores="net_*_history.json", weights="net_*_weights.pt"):
    if comm.rank == 0:
        (path,) = Path().glob(scores)
        state = torch.load(*Path().glob(weights))
        expected = nn.functional.cross_entropy(scale * (TEST_X @ state["weight"].T + state["bias"]), Y)
        assert json.loads(path.read_text())["test"]["loss"] == pytest.approx(expected.item(), rel=1e-5)


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("flags", "rows", "scale"),
    [
        ("--split-batches --share-validation --restore-best-weights --lr=0.1 --callback=net.py:Idle", SHARED, 1),
        ("--split-batches --share-validation --ema=0.9 --lr=0.1", SHARED, 1),
        ("--mode=allreduce --share-validation", SHARED, 1),
        ("--mode=downpour --share-validation", SHARED, 1),
        ("--mode=allreduce", ALONE, 1),
        ("--split-batches", ALONE, 1),
        ("--split-batches --share-validation --callback=net.py:Late", ALONE, 3),
        ("--split-batches --share-validation --callback=net.py:Last", ALONE, 3),
    ],
)
def body_the_ranks_share_the_test_where_that_gives_the_same_score(comm, flags, rows, scale):
    with open_job(comm) as spy:
        TrainingDriver.train([*FLAGS, *flags.split()])
        assert comm.allgather(spy.rows) == rows
        check_score(comm, scale)


def body_without_a_checkpoint_folder_the_test_outlasts_a_signal(comm):
    with open_job(comm) as spy:
        spy.signals = True
        TrainingDriver.train(FLAGS)
        assert comm.allgather(spy.signals)[0] is False
        check_score(comm)
        comm.Barrier()
        assert not [*Path().glob(".nnlo-*"), *Path().glob("*_checkpoint")]


def body_only_rank_zero_needs_the_test_files(comm):
    with open_job(comm):
        folder = Path(str(comm.rank))
        folder.mkdir()
        for name in ["net.py", "train.h5", "wrong.h5"] + ([] if comm.rank else ["test.h5"]):
            shutil.copy2(name, folder)
        with chdir(folder):
            TrainingDriver.train([*FLAGS, "--split-batches", "--share-validation"])
            check_score(comm)


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("rank", "flag", "rows", "scale"),
    [(2, "--restore-best-weights", SHARED, 1), (0, "--callback=net.py:Late", ALONE, 3)],
)
def body_the_same_command_gives_the_score_after_a_preemption(comm, rank, flag, rows, scale):
    flags = [*FLAGS, *SAVING, "--restore=auto", flag]
    with open_job(comm) as spy:
        spy.signals = comm.rank == rank
        with pytest.raises(Preempted):
            TrainingDriver.train(flags)
        assert comm.allgather(spy.rows)[rank] == 10
        assert comm.bcast(read_status(Path("cp"))["exit_code"]) == 85
        spy.rows = 0
        TrainingDriver.train(flags)
        assert comm.bcast(read_status(Path("cp"))["state"]) == "done"
        assert comm.bcast(spy.states) == {"running"}
        with pytest.raises(Finished):
            TrainingDriver.train(flags)
        assert comm.allgather(spy.rows) == rows
        check_score(comm, scale)


def body_a_search_that_is_preempted_in_its_test_gives_the_score_next_time(comm):
    flags = [*FLAGS, *SAVING, "--opt-restore", "--search-space=space.json", "--num-iterations=1", "--block-size=2"]
    with open_job(comm) as spy:
        spy.signals = True
        with pytest.raises(Preempted):
            OptimizationDriver.search(flags)
        spy.rows = 0
        OptimizationDriver.search(flags)
        assert comm.allgather(spy.rows) == SHARED
        check_score(comm, scores="cp/best_test.json", weights="cp/best_weights.pt")


def body_saved_weights_are_scored_under_the_watchdog(comm):
    with open_job(comm) as spy:
        if comm.rank == 0:
            torch.save(nn.Linear(4, 2).state_dict(), "saved.pt")
        comm.Barrier()
        TrainingDriver.train([*FLAGS, "--evaluate=saved.pt"])
        assert comm.allgather(spy.rows) == ALONE


def body_a_manager_says_why_it_evaluates_a_trained_model_alone(comm):
    builder = nnlo.ModelPytorch(comm, "mlp", inputs=4, hidden=4, classes=2)
    options = {"val_data": (X, Y), "split_batches": True, "share_validation": True, "output": None}
    manager = nnlo.MPIManager(comm, (X, Y), nnlo.Algo("sgd"), builder, 1, None, None, **options)
    manager.train()
    with mock.patch("nnlo.validation.evaluate.LOG") as log:
        manager.evaluate()
    assert ("nnlo.evaluate" in str(log.warning.call_args)) == (comm.rank == 0)
