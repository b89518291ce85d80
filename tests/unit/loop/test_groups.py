"""A loop that fetches several batches at a time resumes with each sample once."""

import itertools
import signal

import pytest

from tests.support import loops
from tests.support.groups import train_on_groups
from tests.support.loops import Alone, assert_close, batches, running

LOOPS = {
    "a loss for each batch": {"size": 4},
    "one loss": {"size": 4, "joins": True},
    "a stated depth": {"size": 4, "ahead": 3},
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
    assert run.finish()["epochs"][-1]["samples"] == (72 if "across" in name else 56)


@pytest.mark.parametrize(("skipped", "stop"), [(None, 0), (1, 4)])
def test_a_prefetcher_with_two_losses_is_no_group(skipped, stop, tmp_path):
    seen = []
    for _ in range(2):
        with running(checkpoint=tmp_path, restore="auto") as run:
            model = loops.network()
            model, optimizer, loader = run.prepare(model, loops.plain_sgd(model), batches(1, 12))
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
