"""On three real ranks, a `collate_fn` that drops samples gives the weights of a plain loop."""

import pytest
import torch

import nnlo
from tests.mpi.bodies import bodies_test
from tests.support.dropping import FORMS, build_model, compute_loss, load
from tests.support.loops import Alone, running, train

test = bodies_test(ranks=(3,), seconds=90, others=())


def check_loop(comm, loader):
    expected = train(Alone(), build_model(), loader, loss=compute_loss)
    with running(comm, split_batches=True) as run:
        weights = train(run, build_model(), loader, loss=compute_loss)
    torch.testing.assert_close(weights, expected, rtol=1e-10, atol=1e-12)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("form", FORMS)
def body_a_loop_weights_a_part_by_the_samples_that_are_left(comm, form):
    check_loop(comm, load(form))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("options", [{"is_stream": True}, {"num_workers": 1}], ids=["stream", "process"])
def body_a_loop_counts_in_a_stream_and_in_a_loader_process(comm, options):
    check_loop(comm, load("time first", **options))


def body_micro_batches_of_a_loop_lack_samples(comm):
    expected = train(Alone(), build_model(), load("dict"), loss=compute_loss, optimizer=sgd, epochs=1)
    model = build_model()
    with running(comm, split_batches=True, micro_batch=2) as run:
        model, optimizer, loader = run.prepare(model, sgd(model), load("dict"))
        for batch in loader:
            optimizer.zero_grad()
            run.accumulate(lambda part: compute_loss(model, part), batch)
            optimizer.step()
    torch.testing.assert_close(model.state_dict(), expected, rtol=1e-10, atol=1e-12)


def body_fit_weights_a_part_by_the_samples_that_are_left(comm):
    expected = train(Alone(), build_model(), load("dict"), loss=compute_loss, optimizer=sgd, epochs=1)
    model = build_model()
    nnlo.fit(model, load("dict"), step=compute_loss, optimizer=sgd(model), epochs=1, comm=comm, verbose=False)
    torch.testing.assert_close(model.state_dict(), expected, rtol=1e-10, atol=1e-12)


def sgd(model):
    return torch.optim.SGD(model.parameters(), lr=0.1)
