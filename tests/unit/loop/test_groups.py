"""A loop that fetches several batches before a loss has to say so, and then resumes with each sample once."""

import itertools
import re
import signal

import pytest
import torch

from nnlo.errors import OptionsError
from tests.support import loops
from tests.support.groups import train_on_groups
from tests.support.loops import Alone, assert_close, batches, running

LOOPS = {
    "a loss for each batch": {"size": 4},
    "one loss": {"size": 4, "joins": True},
    "large groups": {"size": 10},
    "across passes": {"size": 4, "counts_steps": True},
    "one loss across passes": {"size": 4, "counts_steps": True, "joins": True},
}


@pytest.mark.sampled(5)
@pytest.mark.parametrize("stop", [0, 2])
@pytest.mark.parametrize("name", LOOPS)
def test_groups_resume(name, stop, tmp_path):
    with running(checkpoint=tmp_path) as run:
        train_on_groups(run, batches(2, 28), stop=stop, **LOOPS[name])
        pytest.fail("the run was not stopped")
    with running(restore=tmp_path) as run:
        state = train_on_groups(run, batches(2, 28), **LOOPS[name])
    assert_close(state, train_on_groups(Alone(), batches(2, 28), **LOOPS[name]))
    if not LOOPS[name].get("joins"):  # the history counts the batches that the losses name
        assert run.finish()["epochs"][-1]["samples"] == (72 if "across" in name else 56)


@pytest.mark.parametrize(("skipped", "stop"), [(None, 0), (1, 4)])
def test_a_prefetcher_with_two_losses_resumes(skipped, stop, tmp_path):
    seen = []
    for _ in range(2):
        with running(checkpoint=tmp_path, restore="auto") as run:
            model = loops.network()
            model, optimizer, loader = run.prepare(model, loops.plain_sgd(model), batches(1, 12), ahead=1)
            for _ in run.epochs(1):
                for batch, _ in itertools.pairwise(itertools.chain(loader, [None])):
                    if int(batch[2]) == skipped:
                        continue
                    seen.append(int(batch[2]))
                    run.backward(loops.classify(model, batch))
                    loops.take_step(run, model, optimizer, batch)
                    if seen[-1] == stop:
                        signal.raise_signal(signal.SIGUSR1)
    assert seen == [row for row in range(12) if row != skipped]


def one_ahead(loader):
    return (batch for batch, _ in itertools.pairwise(itertools.chain(loader, [None])))


def groups_of_three(loader):
    iterator = iter(loader)
    while group := list(itertools.islice(iterator, 3)):
        yield from group


@pytest.mark.parametrize(
    ("wrap", "line"),
    [
        (one_ahead, "ahead=1) if it prefetches"),
        (lambda loader: itertools.islice(loader, 2, None), "ahead=0) if it skips"),
        (groups_of_three, "run.backward(loss, batch=batch)"),
    ],
)
def test_a_loop_that_fetches_ahead_without_saying_so_is_refused(wrap, line):
    with running() as run, pytest.raises(OptionsError, match=re.escape(line)):
        model = loops.network()
        model, _, loader = run.prepare(model, loops.plain_sgd(model), batches(2, 12))
        for batch in wrap(loader):
            run.backward(loops.classify(model, batch))


def test_an_evaluation_that_fetches_ahead_has_to_say_so():
    def list_sizes(wrap, **stated):
        with running() as run, torch.no_grad():
            return [run.samples for _ in wrap(run.prepare(batches(2, 9), train=False, **stated))]

    assert list_sizes(one_ahead, ahead=1) == [2, 2, 2, 2, 1]
    assert list_sizes(lambda loader: itertools.islice(loader, 1, None, 2)) == [2, 2]
    with pytest.raises(OptionsError, match=re.escape("run.prepare(loader, ahead=1)")):
        list_sizes(one_ahead)
