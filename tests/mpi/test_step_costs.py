"""What a step costs a worker of a supervised job, in opened files, messages and collectives, at two sizes."""

from __future__ import annotations

import json
import uuid
from pathlib import Path

import pytest

from nnlo.runtime.status import StatusFile
from tests.mpi.launch import launch

#: Each rank writes what its training thread does in a usual step, and which threads open files in the job's folder.
SCRIPT = """
import collections, json, os, statistics, sys, threading, time, torch, nnlo
from pathlib import Path
from nnlo.comm.mpi.channel import MpiChannel, MpiSplitChannel
from nnlo.comm.mpi.transport import MpiTransport
from nnlo.runtime import supervision
from nnlo.runtime.launcher import launched_rank

supervision.HEARTBEAT_SECONDS = 0.05
steps = [collections.Counter()]

def count(kind, owner, name):
    method = getattr(owner, name)
    def counted(*args, **kwargs):
        steps[-1][kind] += 1
        return method(*args, **kwargs)
    setattr(owner, name, counted)

count("messages", MpiChannel, "isend")
count("messages", MpiSplitChannel, "_send_both")
for name in ("all_reduce", "all_gather", "all_gather_in_place", "all_gather_bytes", "all_to_all", "broadcast"):
    count("collectives", MpiTransport, name)

def count_opens(event, details):
    if event == "open" and isinstance(details[0], str) and os.path.abspath(details[0]).startswith(os.getcwd()):
        steps[-1]["opens" if threading.current_thread() is threading.main_thread() else "polls"] += 1

sys.addaudithook(count_opens)

def step(model, batch):
    steps.append(collections.Counter())
    time.sleep(0.03)
    return model(batch[0]).square().mean()

def loop(model, data, **options):
    with nnlo.init(**options) as run:
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        model, optimizer, loader = run.prepare(model, optimizer, torch.utils.data.DataLoader(data, 2))
        for _ in run.epochs(1):
            for batch in loader:
                run.backward(step(model, batch))
                optimizer.step()

def fit(model, data, **options):
    nnlo.fit(model, data, step=step, batch=2, epochs=1, **options)

costs = {}
data = torch.utils.data.TensorDataset(torch.ones(80 * int(sys.argv[1]), 4))
for train, mode in [(fit, "allreduce"), (fit, "downpour"), (loop, "allreduce")]:
    name = f"{train.__name__}-{mode}"
    del steps[1:]
    train(torch.nn.Linear(4, 1), data, mode=mode, transport="mpi", checkpoint=f"cp/{name}", verbose=False)
    usual = steps[-27:-3] or [collections.Counter()]
    costs[name] = {kind: statistics.median(one[kind] for one in usual) for kind in ("messages", "collectives")}
    costs[name] |= {kind: sum(one[kind] for one in usual) for kind in ("opens", "polls")}
Path(f"{launched_rank()}.json").write_text(json.dumps(costs))
"""


def measure(folder: Path, ranks: int, mpi: str) -> list[dict[str, dict[str, float]]]:
    job = f"{uuid.uuid4().hex}-1"
    (folder / "cp").mkdir(parents=True)
    StatusFile(folder / "cp", job).begin()
    (folder / "train.py").write_text(SCRIPT)
    variables = {"NNLO_ATTEMPT": f"{job}:{folder / 'cp'}"}
    result = launch(ranks, [folder / "train.py", str(ranks)], mpi=mpi, cwd=folder, env=variables, timeout=120)
    assert result.code == 0, result
    return [json.loads((folder / f"{rank}.json").read_text()) for rank in range(ranks)]


@pytest.mark.parametrize("mpi", ["mpich"], indirect=True)
def test_the_costs_of_a_step_do_not_grow_with_the_job(tmp_path: Path, mpi: str) -> None:
    small = measure(tmp_path / "small", 3, mpi)
    large = measure(tmp_path / "large", 5, mpi)
    assert large[2:] == [small[2]] * 3 and large[1] == small[1]
    assert all(costs["messages"] + costs["collectives"] > 0 for costs in small[2].values())
    assert small[2]["loop-allreduce"]["collectives"] == small[2]["fit-allreduce"]["collectives"] == 1
    for ranks in (small, large):
        assert not any(costs["opens"] for rank in ranks for costs in rank.values())
        assert [number for number, rank in enumerate(ranks) if any(costs["polls"] for costs in rank.values())] == [0]


#: Each step of a trial records whether another thread has opened a file of the job meanwhile.
SEARCH = """
import os, sys, time, torch, nnlo
from nnlo.runtime import reservation

reservation.HEARTBEAT_SECONDS = 0.02
opened = []
sys.addaudithook(lambda event, details: event == "open" and "saved" in str(details[0]) and opened.append(details[0]))

def step(model, batch):
    opened.clear()
    time.sleep(0.1)
    os.write(1, f"polls: {bool(opened)}\\n".encode())
    return model(batch).square().mean()

def build():
    return torch.nn.Linear(4, 1)

def objective(trial):
    return nnlo.fit(build(), data, checkpoint=trial.folder, **training)["epochs"][-1]["loss"]

data = torch.ones(8, 4)
training = dict(step=step, batch=4, epochs=1, split_batches=True, verbose=False)
nnlo.search(build, {"lr": [0.1, 0.2]}, data, trials=1, checkpoint="saved/fit", figure_of_merit="loss", **training)
nnlo.search(objective, {"x": [1, 2]}, trials=1, checkpoint="saved/function")
"""


@pytest.mark.parametrize("mpi", ["mpich"], indirect=True)
def test_the_trials_of_a_search_poll_no_files(tmp_path: Path, mpi: str) -> None:
    (tmp_path / "search.py").write_text(SEARCH)
    result = launch(3, [tmp_path / "search.py"], mpi=mpi, cwd=tmp_path, timeout=120)
    assert result.code == 0, result
    assert "polls: False" in result.stdout and "polls: True" not in result.stdout, result
