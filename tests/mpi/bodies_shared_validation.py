"""Validations that workers share, and one that is given up."""

from __future__ import annotations

import tempfile
import threading
import time
from typing import TYPE_CHECKING, Any

import pytest
from torch import Tensor, nn

from nnlo import Algo, Callback
from nnlo.errors import Preempted
from tests.mpi.bodies import bodies_test
from tests.support.jobs import Rows, Run, labelled, same_bits, train

if TYPE_CHECKING:
    from mpi4py import MPI

test = bodies_test(ranks=(3,), seconds=120, sampled=True)


class Slow(nn.Sequential):
    """Takes its time for a validation batch, and counts those of this process."""

    batches = 0

    def __init__(self) -> None:
        super().__init__(nn.Linear(8, 2048), nn.BatchNorm1d(2048), nn.Dropout(), nn.Linear(2048, 4))

    def forward(self, x: Tensor) -> Any:
        if len(x) == 256:
            Slow.batches += 1
            time.sleep(0.02)
        return super().forward(x)


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("transport", "mode"), [("auto", {"synchronous": True}), ("mpi", {"mode": "allreduce"}), ("auto", {})]
)
def body_the_bits_do_not_depend_on_who_validates(comm: MPI.Intracomm, transport, mode) -> None:
    def trained(**options: Any) -> Run | None:
        algo = Algo("sgd", metrics=["acc", "auc"], **mode)
        val = Rows(*labelled(8000, seed=1), 256)
        options |= {"transport": transport, "split_batches": None}
        return train(comm, Rows(*labelled(32), 8), algo, Slow, epochs=2, val=val, **options)

    Slow.batches = 0
    shared = trained()
    assert sum(comm.allgather(Slow.batches)[1:]) > 8
    alone = trained(share_validation=False)
    if shared and alone:
        assert same_bits(shared.state, alone.state)
        for name in ("val_loss", "val_acc", "val_auc"):
            assert [entry[name] for entry in shared.history["epochs"]] == [
                entry[name] for entry in alone.history["epochs"]
            ]


class LeavesDuringValidation(Callback):
    changes_training = False

    def on_test_begin(self, logs: dict[str, Any]) -> None:
        self.manager.signals.caught = "SIGUSR1"


def body_a_cancelled_validation_keeps_no_process(comm: MPI.Intracomm) -> None:
    """All of its 2,000 batches would take 40 s."""
    Slow.batches = 0
    data, val = Rows(*labelled(32), 8), Rows(*labelled(2000 * 256, seed=1), 256)
    with tempfile.TemporaryDirectory() as folder:
        options = {"checkpoint": comm.bcast(folder), "callbacks": [LeavesDuringValidation()]}
        with pytest.raises(Preempted):
            train(comm, data, Algo("sgd"), Slow, epochs=9, val=val, **options)
        for thread in threading.enumerate():
            if "validation" in thread.name:
                thread.join(20)
                assert not thread.is_alive()
        assert comm.allreduce(Slow.batches) < 1000
