"""The set-up leaves the user's job alone, names each finding as its attribute, and reads no finding before its step."""

import ast
from pathlib import Path

import pytest
import torch

import nnlo
from nnlo.roles.context import RankContext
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
    assert plan.add(train_files=["a.h5"]).train_files == ["a.h5"]
    with pytest.raises(AttributeError, match="train_files"):
        _ = plan.train_files


def test_a_later_step_refines_a_finding_in_a_new_plan(manager):
    listed = JobPlan.of(manager.job).add(train_files=["a.h5"])
    assert listed.train_files == ["a.h5"]
    assert listed.add(train_files=["cache/a.h5"]).train_files == ["cache/a.h5"]
    assert listed.train_files == ["a.h5"]


def test_a_finding_needs_the_name_of_an_attribute_and_no_attribute_is_set(manager):
    plan = JobPlan.of(manager.job)
    for name in ("cached_files", "seed"):  # the second only follows from an attribute
        with pytest.raises(TypeError, match=f"JobPlan has no attribute '{name}'"):
            plan.add(**{name: 1})
    with pytest.raises(AttributeError, match="epochs cannot be set"):
        plan.epochs = 2


def test_a_search_for_an_attribute_shows_where_it_is_found():
    """Also in the steps that few jobs take: the keywords in the source are just the attributes of the holders."""
    keywords = set()
    for path in Path(nnlo.__file__).parent.rglob("*.py"):
        text = path.read_text()
        if "JobPlan" not in text and "RankContext" not in text:
            continue
        makers = ("add", "RankContext", "cls") if path.name == "job_plan.py" else ("add", "RankContext")
        for call in ast.walk(ast.parse(text)):
            is_call = isinstance(call, ast.Call) and not call.args
            if is_call and getattr(call.func, "attr", getattr(call.func, "id", "")) in makers:
                keywords.update(keyword.arg for keyword in call.keywords)
    assert keywords == {*JobPlan.__annotations__, *RankContext.__annotations__}
