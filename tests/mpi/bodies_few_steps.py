"""What a custom loop is told about its number of steps."""

import io
from contextlib import redirect_stderr

import torch
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from tests.mpi.bodies import bodies_test

test = bodies_test(ranks=(3,), seconds=90, others=())


def body_a_loop_with_fewer_steps_than_one_process_is_told_both_counts(comm):
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    loader = DataLoader(TensorDataset(torch.ones(26, 2), torch.ones(26, 1)), batch_size=2)
    with redirect_stderr(io.StringIO()) as said, nnlo.init(comm=comm) as run:
        model, optimizer, loader = run.prepare(model, optimizer, loader)
        for _ in run.epochs(2):
            for features, labels in loader:
                optimizer.zero_grad()
                run.backward(torch.nn.functional.mse_loss(model(features), labels))
                optimizer.step()
    line = "with 3 workers, this run takes 10 steps, where one process takes 26 steps"
    assert said.getvalue().count(line) == (comm.rank == 0)
