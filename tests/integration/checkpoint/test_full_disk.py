"""Exit code 85 promises a checkpoint of all the work, and a quota for the kept checkpoints is enough."""

from __future__ import annotations

import errno
import signal
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from unittest import mock

import pytest

import nnlo
from nnlo.checkpoint import store
from nnlo.checkpoint.store import CheckpointStore, find_latest_checkpoint
from nnlo.errors import PeerLost, Preempted, PreemptedWithoutCheckpoint, RanksLost
from nnlo.optimize import journal
from nnlo.runtime.status import StatusFile, read_status
from nnlo.storage.blob_channel import BlobChannel
from tests.support import loops, search_calls
from tests.support.callbacks import Told
from tests.support.disks import count_bytes, quota, read_outcome
from tests.support.jobs import same_bits
from tests.support.resuming import SAMPLES, algo_of, learn, sgd

FOLDER = Path("cp")
FULL = OSError(errno.ENOSPC, "No space left on device")
saving = {"checkpoint": FOLDER, "checkpoint_interval": 1}


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("nnlo.optimize.files.draw", lambda *_: [])


@pytest.fixture
def room_for_one():
    """The disk is full once any checkpoint is complete."""
    write_all = store.write_all

    def write(descriptor, data):
        if list(FOLDER.rglob("000001")):
            raise FULL
        write_all(descriptor, data)

    with mock.patch.object(store, "write_all", write):
        yield


@pytest.mark.parametrize("mode", ["downpour", "allreduce", "dsgd"])
def test_an_earlier_checkpoint_does_not_make_the_exit_code_85(mode, room_for_one):
    message = r"no checkpoint could be written: .*No space left.*--restore auto to go on from checkpoint 000001"
    with pytest.raises(PreemptedWithoutCheckpoint, match=message):
        learn(3, algo_of({"mode": mode}), callbacks=[Told(SAMPLES * 3 // 2)], **saving)
    assert read_outcome(FOLDER) == {"state": "preempted", "checkpoint": "000001", "exit_code": 1, "cause": "storage"}


def test_a_worker_that_is_lost_before_the_checkpoint_is_no_preemption(monkeypatch):
    """The cause is one after which a supervisor restarts the job."""
    told = Told(SAMPLES * 3 // 2)
    receive = BlobChannel.receive

    async def receive_and_lose(channel, *arguments):
        await receive(channel, *arguments)
        if getattr(arguments[0], "__name__", "") == "write" and told.manager.signals.caught:
            raise PeerLost(1, "on purpose")

    monkeypatch.setattr(BlobChannel, "receive", receive_and_lose)
    with pytest.raises(RanksLost, match="as a worker is lost: give --restore auto to go on from checkpoint 000001"):
        learn(3, algo_of({"mode": "allreduce"}), callbacks=[told], **saving)
    assert read_outcome(FOLDER) == {"state": "failed", "checkpoint": "000001", "exit_code": 1, "cause": "lost"}


def test_with_a_quota_for_the_kept_checkpoints_a_preempted_job_loses_nothing():
    train = partial(learn, 3, algo_of(sgd(synchronous=True)), 4)
    plain = train(checkpoint="other", checkpoint_interval=1)
    with quota(FOLDER, 1.2 * count_bytes(Path("other"))):
        with pytest.raises(Preempted, match="after checkpoint 000003"):
            train(callbacks=[Told(SAMPLES * 5 // 2)], **saving)
        assert same_bits(train(restore="auto", **saving).state, plain.state)
    assert CheckpointStore(FOLDER).list_names() == ["000004", "000005"]
    assert find_latest_checkpoint(FOLDER).manifest["samples"] == 4 * SAMPLES


def run_preempted_loop(folder):
    def preempt(batch):
        if run.step == 7:
            signal.raise_signal(signal.SIGUSR1)

    with nnlo.init(checkpoint=folder, checkpoint_interval=1, restore="auto", verbose=False) as run:
        loops.train(run, loops.network(), loops.batches(9), epochs=3, each_step=preempt)


@pytest.mark.parametrize("folder", [FOLDER, FOLDER / "tuning"])
def test_a_custom_loop_exits_with_1_and_tells_its_supervisor(folder, room_for_one, monkeypatch):
    FOLDER.mkdir()
    StatusFile(FOLDER, "job").begin()
    monkeypatch.setattr("nnlo.manager.guard.supervised_status", lambda: StatusFile(FOLDER, "job"))
    with pytest.raises(SystemExit) as raised:
        run_preempted_loop(folder)
    assert raised.value.code == 1
    assert CheckpointStore(folder).list_names() == ["000001"]
    assert (read_status(FOLDER)["exit_code"], read_status(FOLDER)["cause"]) == (1, "storage")


class Interrupt(nnlo.Callback):
    def on_epoch_begin(self, epoch, logs):
        if epoch == 2 and not self.manager.signals.caught:
            signal.raise_signal(signal.SIGUSR1)


def search_fits(**options):
    options = {"epochs": 4, "batch": 32, "callbacks": [Interrupt()], "hyper_opt": "grid", "verbose": False} | options
    nnlo.search(search_calls.build, {"width": [4]}, search_calls.TRAIN, **saving, **options)


def search_function(objective):
    nnlo.search(objective, {"x": [0, 1]}, hyper_opt="grid", checkpoint=FOLDER, verbose=False)


SEARCHES = {
    "fit": partial(search_fits, val_data=search_calls.VAL),
    "folds": partial(search_fits, n_fold=2),
    "function": partial(search_function, lambda trial: run_preempted_loop(trial.folder)),
}


@pytest.mark.parametrize("kind", SEARCHES)
def test_a_search_does_not_exit_with_85_without_the_checkpoint_of_a_trial(kind, room_for_one):
    with pytest.raises(PreemptedWithoutCheckpoint, match=r"could not be saved: .*No space left.*opt.restore"):
        SEARCHES[kind]()
    assert [trial.status.value for trial in journal.read_trial_journal(FOLDER).trials] == ["running"]


def test_a_search_does_not_exit_with_85_without_its_journal():
    def objective(trial):
        if trial.number:
            signal.raise_signal(signal.SIGUSR1)
        stack.enter_context(mock.patch.object(journal, "write_all", side_effect=FULL))
        return 0

    with ExitStack() as stack, pytest.raises(PreemptedWithoutCheckpoint, match=r"trials\.jsonl: cannot write"):
        search_function(objective)
