"""Forks children of every kind within a training, and prints how they have ended.

python forking.py FOLDER PLACE, with one of the places at the end of this file
"""

import json
import multiprocessing
import os
import sys
import time
from pathlib import Path

import torch
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, IterableDataset, TensorDataset, default_collate

import nnlo

FOLDER = Path(sys.argv[1])
FORK = multiprocessing.get_context("fork")
DATA = TensorDataset(torch.linspace(-1, 1, 32).view(16, 2), torch.arange(16) % 2)
OPTIONS = {"epochs": 2, "checkpoint": FOLDER, "verbose": False}


def fail(error):
    raise error


def exit_code_after(end, argument):
    child = os.fork()
    if child == 0:
        end(argument)
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


def list_open_locks():
    names = [path.resolve().name for path in Path("/proc/self/fd").iterdir()]
    return [name for name in names if name.endswith(("lock", "trials.jsonl"))]


def fork_children(leave=lambda code: fail(SystemExit(code))):
    """Outside of nnlo's calls and contexts, only `sys.exit` gives a child its exit code."""
    codes = [exit_code_after(leave, None), exit_code_after(leave, 3), exit_code_after(fail, ValueError("a child's"))]
    sleeper = FORK.Process(target=time.sleep, args=(20,))
    sleeper.start()
    sleeper.terminate()
    sleeper.join()
    with FORK.Pool(1) as pool:
        locks = pool.apply(list_open_locks)
    batches = len(list(DataLoader(DATA, 8, num_workers=1)))
    report = {"codes": [*codes, sleeper.exitcode], "locks": locks, "batches": batches}
    os.write(1, f"{json.dumps(report)}\n".encode())


class Forking(nnlo.Callback):
    def on_epoch_end(self, epoch, logs):
        fork_children()


def forking_step(model, batch):
    fork_children()
    return cross_entropy(model(batch[0]), batch[1])


def returning_step(model, batch):
    """The child comes back to nnlo, where it must not go on as a second rank."""
    child = os.fork()
    assert child == 0 or os.waitpid(child, 0)[1] == 0
    return cross_entropy(model(batch[0]), batch[1])


def forking_collate(samples):
    fork_children()
    return default_collate(samples)


class ForkingStream(IterableDataset):
    def __iter__(self):
        yield from (DATA[row] for row in range(len(DATA)))
        fork_children()


def forking_loss(output, labels):
    fork_children()
    return cross_entropy(output, labels)


class ForkingLinear(torch.nn.Linear):
    def forward(self, x):
        fork_children()
        return super().forward(x)


def forking_build():
    fork_children()
    return build()


def forking_function(trial):
    fork_children()
    return 1.0


def read_in_loop():
    model = build()
    run = nnlo.init(split_batches=True, **OPTIONS)
    loader = DataLoader(DATA, 16, collate_fn=forking_collate)
    model, optimizer, loader = run.prepare(model, torch.optim.SGD(model.parameters(), 0.1), loader)
    for _ in run.epochs():
        for x, y in loader:
            run.backward(cross_entropy(model(x), y))
            optimizer.step()
    run.finish()


def train_without_context():
    model = build()
    run = nnlo.init(**OPTIONS)
    model, optimizer, loader = run.prepare(model, torch.optim.SGD(model.parameters(), 0.1), DataLoader(DATA, 8))
    for _ in run.epochs():
        for x, y in loader:
            run.backward(cross_entropy(model(x), y))
            fork_children(lambda code: sys.exit(code))
            optimizer.step()
    assert len(run.finish()["epochs"]) == 2


def build():
    return torch.nn.Linear(2, 2)


def train_in_loop():
    model = build()
    with nnlo.init(**OPTIONS) as run:
        model, optimizer, loader = run.prepare(model, torch.optim.SGD(model.parameters(), 0.1), DataLoader(DATA, 8))
        val_loader = run.prepare(DataLoader(DATA, 4, num_workers=1, persistent_workers=True))
        for _ in run.epochs():
            for x, y in loader:
                run.backward(cross_entropy(model(x), y))
                fork_children()
                optimizer.step()
            assert len(run.gather(torch.cat([y for _, y in val_loader]))) == len(DATA)
    assert len(run.finish()["epochs"]) == 2


match sys.argv[2]:
    case "loop":
        train_in_loop()
    case "bare_loop":
        train_without_context()
    case "callback":
        nnlo.fit(build(), DATA, batch=8, callbacks=[Forking()], **OPTIONS)
    case "step":
        nnlo.fit(build(), DATA, batch=16, step=forking_step, **OPTIONS)
    case "validation":
        nnlo.fit(build(), DATA, DATA, batch=16, step=returning_step, validation_step=forking_step, **OPTIONS)
    case "data":
        nnlo.fit(build(), DataLoader(DATA, 16, collate_fn=forking_collate), **OPTIONS)
    case "stream":
        nnlo.fit(build(), ForkingStream(), batch=8, **OPTIONS)
    case "loop_data":
        read_in_loop()
    case "loss":
        nnlo.fit(build(), DATA, batch=16, loss=forking_loss, **OPTIONS)
    case "predict":
        nnlo.fit(build(), DATA, batch=8, **OPTIONS)
        nnlo.predict(ForkingLinear(2, 2), DATA)
    case "build":
        nnlo.search(forking_build, {"lr": [0.1, 0.2]}, DATA, DATA, batch=8, trials=1, **OPTIONS)
    case "function":
        nnlo.search(forking_function, {"lr": [0.1, 0.2]}, trials=1, checkpoint=FOLDER, verbose=False)
    case "search":
        search = {"trials": 1, "trial_timeout": 100, "block_size": 2}
        nnlo.search(build, {"lr": [0.1, 0.2]}, DATA, DATA, batch=8, callbacks=[Forking()], **search, **OPTIONS)
    case "afterwards":
        nnlo.fit(build(), DATA, batch=8, **OPTIONS)
        fork_children(lambda code: sys.exit(code))
        nnlo.predict(build(), DATA)
