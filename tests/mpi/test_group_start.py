"""A rank that cannot join torch.distributed is named at once, and no job waits for it without end."""

import re
import sys

import pytest

from tests.mpi.launch import launch
from tests.support.device_jobs import launch_on_devices

FAILING_START = """
import os, torch, nnlo
from mpi4py import MPI
from nnlo.comm import torch_group
from nnlo.errors import OptionsError

def fit(failing_ranks):
    os.environ.pop("GLOO_SOCKET_IFNAME", None)
    if MPI.COMM_WORLD.rank in failing_ranks:
        os.environ["GLOO_SOCKET_IFNAME"] = "absent0"
    data = (torch.zeros(8, 2), torch.zeros(8, dtype=torch.long))
    nnlo.fit(torch.nn.Linear(2, 2), data, mode="allreduce", collective_backend="torch", batch=2, verbose=False)

try:
    fit([1, 2])
except OptionsError as error:
    print("refused:", error, flush=True)
torch_group.GRACE_SECONDS = 0.5
fit([2])
"""


def test_a_start_that_fails_on_all_workers_is_refused_and_one_that_leaves_some_stuck_ends_the_job(tmp_path):
    script = tmp_path / "failing_start.py"
    script.write_text(FAILING_START)
    result = launch(3, script, timeout=60)
    assert result.code == 1, result
    assert result.stdout.count("refused: collective_backend='torch': gloo does not start on rank 1") == 3, result
    assert re.search(r"gloo does not start on rank 2 .*absent0.*waiting up to 0.5 s", result.stderr), result
    assert re.search(r"absent0.*rank 1 on \S+ is stuck in it", result.stderr), result


NCCL_FAILURE = """
import os, threading, torch, nnlo
import torch.distributed as dist
import tests.support.standin
from nnlo.comm import torch_group

def fail(*arguments, **keywords):
    raise dist.DistBackendError(
        "NCCL error in: NCCLUtils.cpp:77, unhandled cuda error\\nncclUnhandledCudaError: Call to CUDA function failed."
        "\\nLast error:\\nCuda failure 101 'invalid device ordinal'\\nException raised from create\\nframe #0: c10"
    )

dist.all_reduce = fail
dist.destroy_process_group = threading.Event().wait
torch_group.GRACE_SECONDS = 2
os.environ["SLURM_GPUS_PER_TASK"] = "1"
data = (torch.zeros(8, 2), torch.zeros(8, dtype=torch.long))
history = nnlo.fit(torch.nn.Linear(2, 2), data, batch=4, epochs=1, device="standin", verbose=False)
assert not dist.is_initialized()
print("trained on", history["epochs"][0]["samples"], flush=True)
"""


@pytest.mark.slow
def test_a_failed_backend_is_quoted_and_left_behind_if_it_cannot_be_destroyed():
    result = launch_on_devices(2, "-c", NCCL_FAILURE, timeout=90)
    assert result.code == 0 and result.stdout.count("trained on 8") == 2, result
    words = "unhandled cuda error .* Last error: Cuda failure 101 'invalid device ordinal'"
    assert re.search(rf"{words}; Slurm's --gpus-per-task .* --gpus-per-node .* through the host", result.stderr), result
    assert "frame #0" not in result.stderr, result


EARLY_DESTRUCTION = """
import sys, time, torch
import torch.distributed as dist
from mpi4py import MPI
from nnlo.comm.torch_group import destroy_groups, on_loopback

rank = MPI.COMM_WORLD.rank
with on_loopback():
    dist.init_process_group("gloo", store=dist.FileStore(sys.argv[1], 2), rank=rank, world_size=2)
    further = dist.new_group()
time.sleep(0.3 * rank)  # rank 0 is destroying its groups by then
dist.all_reduce(torch.ones(4), group=further, async_op=True)
dist.all_reduce(torch.ones(4), async_op=True)
del further
destroy_groups()
"""


@pytest.mark.quick  # for `make test-oldest`, whose torch has the deadlock
def test_groups_are_destroyed_while_their_threads_still_have_tensors_to_free(tmp_path):
    result = launch(2, [sys.executable, "-c", EARLY_DESTRUCTION, str(tmp_path / "store")], timeout=60)
    assert result.code == 0, result


SLOW_START = """
import datetime, threading, torch, nnlo
from mpi4py import MPI
from nnlo.comm import torch_group
from nnlo.logs import LOG

announced = threading.Event()
LOG.addFilter(lambda record: "still waiting" not in record.getMessage() or not announced.set())
start = torch.distributed.init_process_group

def start_after_the_notice(backend, store, **arguments):
    assert store.timeout > datetime.timedelta(seconds=1800)
    if MPI.COMM_WORLD.rank == 0:
        announced.wait()
        announced.clear()
    start(backend, store=store, **arguments)

torch.distributed.init_process_group = start_after_the_notice
torch_group.NOTICE_SECONDS = 0
data = (torch.zeros(8, 2), torch.zeros(8, dtype=torch.long))
options = dict(split_batches=True, collective_backend="torch", batch=4, epochs=1, verbose=False)
for limit in ({}, {"stall_timeout": 1800}, {"stall_timeout": 0}):
    nnlo.fit(torch.nn.Linear(2, 2), data, **options, **limit)
torch_group.NOTICE_SECONDS = 60
nnlo.init(process_group=True, stall_timeout=0.5)
"""


def test_a_slow_start_is_announced_once_and_has_ten_minutes_or_the_given_time(tmp_path):
    script = tmp_path / "slow_start.py"
    script.write_text(SLOW_START)
    result = launch(2, script, timeout=60)
    assert result.code == 1, result
    limits = re.findall(r"still waiting for gloo to start, in rank 0 .*; (.*) \(", result.stderr)
    assert limits == ["the limit is 600 s", "the limit is 1800 s", "there is no limit"], result
    assert re.search(r"gloo has not started within 0.5 s, and rank 0 .*stall.timeout", result.stderr), result


LONE_COLLECTIVE = """
import torch, nnlo
from nnlo.comm import unasked_group
from nnlo.runtime import watchdog

unasked_group.LOOK_SECONDS = 0.1
run = nnlo.init(split_batches=True, collective_backend="torch", verbose=False)
model = torch.nn.Linear(2, 2)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
model, optimizer, loader = run.prepare(model, optimizer, torch.utils.data.DataLoader(torch.zeros(4, 2), 4))
for epoch in run.epochs(2):
    for batch in loader:
        run.backward(model(batch).sum())
        optimizer.step()
    watchdog.Watchdog.current._other_seconds = 1
    if run.worker == 1:
        torch.distributed.barrier()
"""


def test_a_collective_of_one_worker_is_warned_of_and_ends_the_job_with_advice(tmp_path):
    script = tmp_path / "lone_collective.py"
    script.write_text(LONE_COLLECTIVE)
    result = launch(2, script, timeout=60)
    assert result.code != 0, result
    assert result.stderr.count("can differ from that on CPUs") == 1, result
    fixes = r"sync_on_compute=False.*collective.backend.{1,2}mpi.*process_group=True"
    assert re.search(rf"rank 0 on \S+ hangs: .*another worker is in a collective call.*{fixes}", result.stderr), result


CALLBACK_IN_GROUP = """
import sys, time, torch, nnlo
from nnlo.comm import unasked_group
from nnlo.runtime import watchdog

unasked_group.LOOK_SECONDS = 0.1
watchdog.MIN_SECONDS = 1  # for frequent checks

def step(model, batch):
    if torch.distributed.is_initialized():
        watchdog.Watchdog.current._other_seconds = 0.5
        torch.distributed.barrier()  # which all workers reach
    return model(batch).sum()

class Report(nnlo.Callback):
    def on_epoch_end(self, epoch, logs):
        if sys.argv[1] == "collective":
            torch.distributed.barrier()
        elif epoch == 0:
            time.sleep(2)

options = dict(split_batches=True, collective_backend="torch", batch=4, epochs=2, verbose=False)
nnlo.fit(torch.nn.Linear(2, 2), torch.zeros(8, 2), step=step, callbacks=[Report()], **options)
"""


@pytest.mark.slow
def test_a_collective_of_a_callback_ends_the_job_with_advice(tmp_path):
    script = tmp_path / "callback.py"
    script.write_text(CALLBACK_IN_GROUP)
    result = launch(2, [sys.executable, script, "collective"], timeout=60)
    assert result.code != 0, result
    fixes = r"sync_on_compute=False.*collective.backend.{1,2}mpi"
    assert re.search(rf"error: rank 1 .* hangs: .*another worker is in a collective call.*{fixes}", result.stderr), (
        result
    )


@pytest.mark.slow
def test_a_slow_callback_does_not_end_a_job_whose_workers_all_use_the_group(tmp_path):
    script = tmp_path / "callback.py"
    script.write_text(CALLBACK_IN_GROUP)
    result = launch(2, [sys.executable, script, "slow"], timeout=60)
    assert result.code == 0, result
