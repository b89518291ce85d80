"""A manager checks its arguments when it is created."""

from __future__ import annotations

import gc
import re
from typing import Any

import numpy as np
import pytest
from torch import nn

from nnlo import Algo, Callback, Data, H5Data, MPIManager
from nnlo.comm.virtual import VirtualWorld
from nnlo.data.hdf5.selection import ArraySpec
from nnlo.errors import DataError, OptionsError, TrainingError
from tests.support.jobs import Batches, Built, Rows, cut, labelled


def builder() -> Built:
    return Built(lambda: nn.Linear(8, 4))


def made(*more: Any, **given: Any) -> MPIManager:
    own = {"data": Rows(*labelled(40), 8), "algo": Algo("sgd"), "model_builder": builder()} | given
    first = [None, own.pop("data"), own.pop("algo"), own.pop("model_builder"), 1, ["all"], None]
    return MPIManager(*first, *more, output=None, **own)


class Bare(Data):
    """Forgets what its base class has to be told."""

    def __init__(self) -> None:
        self.folder = "mine"


def test_invalid_communicator_list_or_classes_are_refused() -> None:
    own = [Rows(*labelled(40), 8), Algo("sgd"), builder(), 1]
    with pytest.raises(OptionsError, match=r"comm must be a communicator, such as MPI\.COMM_WORLD, not <module"):
        MPIManager(re, *own, ["all"], None, output=None)
    with pytest.raises(DataError, match="--train-data takes the path of a list or a list of paths, not ndarray"):
        MPIManager(None, *own, np.ones(3), None, output=None).train()
    with pytest.raises(OptionsError, match=r"--classes must be numbers of classes, .* not \[0, 1\]"):
        MPIManager(None, *own, ["all"], None, output=None, classes=[0, 1]).train()


def test_an_optimizer_that_the_mode_does_not_read_is_refused() -> None:
    with pytest.raises(OptionsError, match="--optimizer adam is not read by --mode gem: give only --gem-lr"):
        Algo("adam", mode="gem")
    with pytest.raises(
        OptionsError, match="--optimizer adam is not read by --mode easgd: give only --worker-optimizer"
    ):
        Algo("adam", mode="easgd", worker_optimizer="rmsprop")
    assert Algo(mode="easgd").optimizer is None and Algo(None, mode="easgd").optimizer is None


def test_one_master_and_one_process_a_worker_go_in_one_process() -> None:
    for manager in (made(1, 1), made(num_masters=1, num_processes=1)):
        assert manager.train() is not None


def on(size: int, algo: Algo, masters: int, processes: int, **given: Any) -> MPIManager:
    own = [VirtualWorld(size), Rows(*labelled(40), 8), algo, builder(), 1, ["all"], None, masters, processes]
    return MPIManager(*own, output=None, **given)


@pytest.mark.parametrize(("size", "masters", "processes"), [(7, 3, 1), (7, 3, 2), (5, 1, 2), (4, 2, 1)])
def test_ranks_that_divide_train(size: int, masters: int, processes: int) -> None:
    history = on(size, Algo("sgd"), masters, processes).train()
    assert history is not None and history["epochs"][0]["samples"] == 40
    assert (history["arguments"]["n_masters"], history["arguments"]["n_processes"]) == (masters, processes)
    assert history["arguments"]["team_backend"] == "mpi"


@pytest.mark.parametrize(
    ("size", "algo", "masters", "processes", "message"),
    [
        (6, Algo("sgd"), 3, 1, "--n-masters 3 --n-processes 1: 6 ranks do not divide into a head and 2 masters with "
         "equal numbers of workers: start 5 or 7 (every 2 more will do)"),
        (6, Algo("sgd"), 1, 2, "--n-masters 1 --n-processes 2: 6 ranks do not divide into a master and workers of 2 "
         "ranks each: start 5 or 7 (every 2 more will do)"),
        (1, Algo("sgd"), 1, 1, "1 rank does not divide into a master and workers: start 2 or 3"),
        (5, Algo("sgd", mode="allreduce"), 3, 1, "--n-masters 3: the workers of --mode allreduce exchange among "
         "themselves: drop it"),
        (5, Algo("sgd", mode="sign", exchange="collective"), 3, 1, "--n-masters 3: the workers of --mode sign"),
        (7, Algo("sgd", synchronous=True, backup_workers=1), 3, 1, "--n-masters 3 with --backup-workers 1: a master "
         "waits for its 2 workers: allow at least as many backup workers, or drop one of the flags"),
    ],
)  # fmt: skip
def test_ranks_that_do_not_divide_are_refused(
    size: int, algo: Algo, masters: int, processes: int, message: str
) -> None:
    with pytest.raises(OptionsError, match=re.escape(message)):
        on(size, algo, masters, processes)


@pytest.mark.parametrize(
    ("processes", "backend", "message"),
    [
        (2, "smoke", "--team-backend: unknown value 'smoke': choose one of mpi, gloo, nccl"),
        (1, "gloo", "--team-backend gloo has no effect with --n-processes 1: drop it"),
        (2, "gloo", "--team-backend gloo is for ranks in processes of their own: drop it here"),
    ],
)
def test_backends_that_cannot_work_are_refused(processes: int, backend: str, message: str) -> None:
    with pytest.raises(OptionsError, match=re.escape(message)):
        on(5, Algo("sgd"), 1, processes, team_backend=backend)


@pytest.mark.parametrize(
    ("more", "given", "message"),
    [
        ((2,), {}, "--n-masters 2 --n-processes 1: needs 3 or more ranks, but this is one process: start mpirun -np 3"),
        (
            (1, 4),
            {},
            "--n-masters 1 --n-processes 4: needs 5 or more ranks, but this is one process: start mpirun -np 5",
        ),
        ((), {"num_masters": 0}, "--n-masters must be at least 1, not 0"),
        ((), {"num_processes": "2"}, "--n-processes must be a whole number, not '2'"),
        ((), {"seed": -1}, "--seed must be at least 0, not -1"),
        ((), {"seed": "x"}, "--seed must be a whole number, not 'x'"),
        ((), {"seed": True}, "--seed must be a whole number, not True"),
        ((), {"data": Rows}, "data must be a nnlo.Data, Dataset, DataLoader, arrays or files, not the class Rows"),
        ((), {"val_data": 3}, "val_data must be a nnlo.Data, Dataset, DataLoader, arrays or files, not int"),
        ((), {"algo": "adam"}, "algo must be a nnlo.Algo, not str"),
        ((), {"model_builder": nn.Linear(8, 4)}, "model_builder must be a nnlo.ModelBuilder, not Linear"),
        ((), {"model_builder": Built}, "model_builder must be a nnlo.ModelBuilder, not the class Built"),
        ((), {"callbacks": Callback()}, "callbacks must be a list: give [Callback()]"),
        ((), {"data": Bare()}, "Bare.__init__ must call super().__init__(batch_size)"),
        ((), {"export": "onyx"}, "--export: unknown export format 'onyx'"),
        ((), {"checkpoint": "kept", "keep_best": "val_acc,max,min"}, "--keep-best takes METRIC, METRIC,min or"),
    ],
)
def test_what_cannot_work_is_refused_in_one_line(more: tuple[Any, ...], given: dict[str, Any], message: str) -> None:
    with pytest.raises(OptionsError, match=re.escape(message)) as caught:
        made(*more, **given)
    assert "\n" not in str(caught.value)


def test_one_metric_is_a_list_too() -> None:
    with pytest.raises(OptionsError, match=re.escape("metrics must be a list of names: give ['acc']")):
        Algo("sgd", metrics="acc")


@pytest.mark.parametrize("name", [3, ("kind",), ("kind", 3), (len, "kind"), None])
def test_a_dataset_is_a_name_perhaps_with_a_function(name: Any) -> None:
    for which, flag in (("features_name", "--features-name"), ("labels_name", "--labels-name")):
        with pytest.raises(OptionsError, match=rf'^{flag}: give a name, or \("name", function\), not '):
            H5Data(8, **{which: name})
    assert ArraySpec.of(("kind", len), "--features-name") == ArraySpec("kind", len, "--features-name")


def test_validation_data_that_would_be_ignored() -> None:
    x, y = labelled(40)
    batches = Batches(cut(x, y, [8] * 5))
    history = MPIManager(None, batches, Algo("sgd"), builder(), 1, None, None, output=None, val_data=batches).train()
    assert history is not None and "val_loss" in history["epochs"][0]
    with pytest.raises(OptionsError, match="val_data: the Rows reads files, and there are none: give a val_list"):
        made(val_data=Rows(x, y, 8)).train()


def test_lists_may_be_read_only_once() -> None:
    rest = [Algo("sgd"), builder(), 1]
    manager = MPIManager(None, Rows(*labelled(40), 8), *rest, iter(["0:20", "20:40"]), iter(["0:20"]), output=None)
    history = manager.train()
    assert history is not None and (history["train_data"], history["val_data"]) == (["0:20", "20:40"], ["0:20"])
    assert manager.evaluate()


def test_numbers_of_numpy_are_numbers() -> None:
    same = [made(seed=seed).train() for seed in (3, np.arange(4)[3])]
    assert same[0] and same[1] and same[0]["epochs"][0]["loss"] == same[1]["epochs"][0]["loss"]


class Evaluating(Callback):
    def on_epoch_end(self, epoch: int, logs: dict[str, Any]) -> None:
        self.manager.evaluate()


def test_a_callback_cannot_call_evaluate_during_training() -> None:
    """In one process, that would end the training without a word; among several ranks, it would wait for ever."""
    manager = made(callbacks=[Evaluating()])
    with pytest.raises(TrainingError, match=r"evaluate\(\) is called while train\(\) is running"):
        manager.train()
    manager.callbacks = []
    assert manager.train() is not None


def test_the_finalizer_of_a_subclass_runs_once_and_only_for_a_dropped_manager() -> None:
    finalized = []

    class Closing(MPIManager):
        def __del__(self) -> None:
            finalized.append(None)

    manager = Closing(None, Rows(*labelled(40), 8), Algo("sgd"), builder(), 1, ["all"], None, output=None)
    manager.train()
    assert not finalized
    del manager
    gc.collect()
    assert len(finalized) == 1
