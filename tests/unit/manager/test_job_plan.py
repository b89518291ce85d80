"""The set-up leaves the user's job alone, takes each step once, and reads no finding before its step."""

import pytest
import torch

import nnlo
from nnlo.training.plan.findings import Files
from nnlo.training.plan.job_plan import JobPlan


@pytest.fixture
def manager():
    data = torch.randn(20, 1, 28, 28), torch.randint(10, (20,))
    builder = nnlo.ModelPytorch(None, "mlp", hidden=4)
    manager = nnlo.MPIManager(None, data, nnlo.Algo("sgd"), builder, 1, None, None, output=None, rounds=3)
    manager.close()
    return manager


def test_a_training_leaves_the_job_as_it_was(manager):
    job = manager.job
    fields = dict(vars(job))
    manager.train()
    assert manager.job is job
    assert all(vars(job)[name] is value for name, value in fields.items())


def test_a_finding_cannot_be_read_before_its_step(manager):
    plan = JobPlan.of(manager.job)
    assert plan.add(files=Files(["a.h5"])).train_files == ["a.h5"]
    with pytest.raises(RuntimeError, match="train_files is read before the set-up has found it"):
        _ = plan.train_files


def test_a_later_step_refines_a_finding_in_a_new_plan(manager):
    listed = JobPlan.of(manager.job).add(files=Files(["a.h5"]))
    assert listed.train_files == ["a.h5"]
    assert listed.add(cached_files=Files(["cache/a.h5"])).train_files == ["cache/a.h5"]
    assert listed.train_files == ["a.h5"]


def test_no_step_is_taken_twice_and_no_attribute_is_set(manager):
    plan = JobPlan.of(manager.job).add(files=Files())
    with pytest.raises(RuntimeError, match="has found 'files' twice"):
        plan.add(files=Files())
    with pytest.raises(AttributeError, match="epochs cannot be set"):
        plan.epochs = 2
