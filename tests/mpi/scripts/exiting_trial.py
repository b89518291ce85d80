"""In the first trial of a search, one rank exits within its loop, while the other waits in a barrier."""

import sys

import torch

import nnlo


def objective(trial):
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), trial.params["lr"])
    with nnlo.init(verbose=False) as run:
        _, _, loader = run.prepare(model, optimizer, torch.utils.data.DataLoader(torch.ones(8, 2), 2))
        for x in loader:
            run.backward(model(x).square().mean())
            optimizer.step()
            if trial.number == 0 and trial.comm.rank == 1:
                sys.exit(3)
            trial.comm.Barrier()
    return 1.0


result = nnlo.search(objective, {"lr": (0.01, 0.1)}, trials=2, block_size=2, verbose=False)
assert [trial["status"] for trial in result.trials] == ["failed", "done"]
