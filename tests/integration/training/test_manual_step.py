"""Steps that call their optimizers themselves, against plain torch loops."""

from __future__ import annotations

import copy
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.nn.utils import parameters_to_vector
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from nnlo.comm.costs import Fault, FaultKind
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import OptionsError, TrainingError
from tests.support.manual_steps import X, assert_same, fit, get_optimizers, make_model, plain_loop, step, step_by_data


@pytest.mark.parametrize(
    ("workers", "options"), [(4, {"mode": "allreduce"}), (1, {}), (1, {"mode": "local", "sync_every": 2})]
)
def test_equals_a_plain_loop(workers: int, options: dict[str, Any]) -> None:
    weights, history = fit(workers, val_data=TensorDataset(X), **options)
    assert_same(weights, plain_loop(8 * workers))
    last = history["epochs"][-1]
    assert last["loss"] == pytest.approx(last["d_loss"] + last["g_loss"])
    assert last["val_g_loss"] > 0
    assert "evaluations" not in last


def test_a_named_optimizer_replaces_each_class_in_easgd() -> None:
    class Builder(nnlo.ModelBuilder):
        training_step = staticmethod(step)
        get_optimizer = staticmethod(get_optimizers)

        def build_model(self) -> nn.Module:
            return make_model()

    algo = nnlo.Algo(mode="easgd", worker_optimizer="rmsprop", elastic_force=0.999999999999999)
    manager = nnlo.MPIManager(None, DataLoader(TensorDataset(X[:8]), 8), algo, Builder(), 1, None, None, output=None)
    manager.train()
    model = make_model()
    step(model, [X[:8]], [torch.optim.RMSprop(part.parameters()) for part in model])
    assert_same(parameters_to_vector(manager.model.parameters()), parameters_to_vector(model.parameters()))


def test_settings_and_schedulers_reach_every_optimizer() -> None:
    def create(model: Any) -> list[torch.optim.Optimizer]:
        return [torch.optim.Adam(model[0].parameters(), 0.05), torch.optim.SGD(model[1].parameters(), 0.05, 0.5)]

    scheduler = lambda optimizer: torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)  # noqa: E731
    assert_same(fit(2, mode="allreduce", lr=0.05, scheduler=scheduler)[0], plain_loop(16, create=create, decay=0.5))


def test_each_step_is_clipped_after_the_averaging() -> None:
    def create(model: Any) -> list[torch.optim.Optimizer]:
        def clip(optimizer: Any, *_: Any) -> None:
            nn.utils.clip_grad_norm_(optimizer.param_groups[0]["params"], 0.01)

        optimizers = get_optimizers(model)
        for optimizer in optimizers:
            optimizer.register_step_pre_hook(clip)
        return optimizers

    assert_same(fit(2, mode="allreduce", clip_norm=0.01)[0], plain_loop(16, create=create))


def test_a_round_with_nan_leaves_no_trace() -> None:
    x = X.clone()
    x[20] = torch.nan
    weights, history = fit(2, x, mode="allreduce")
    assert_same(weights, plain_loop(16, x))
    assert history["epochs"][0]["refused_samples"] == 16


@pytest.mark.sampled(1)
@pytest.mark.parametrize("options", [{"mode": "allreduce"}, {"mode": "local"}, {"mode": "easgd", "synchronous": True}])
def test_resumes_bit_for_bit(options: dict[str, Any], tmp_path: Path) -> None:
    def noisy(model: Any, batch: Any, optimizers: Any) -> None:
        """Leaves gradients for the next batch."""
        step(model, [batch[0] + torch.randn_like(batch[0])], optimizers)
        model[0](batch[0]).mean().backward()

    fit(4, step=noisy, epochs=1, checkpoint=tmp_path, **options)
    assert torch.equal(fit(4, step=noisy, restore=tmp_path, **options)[0], fit(4, step=noisy, **options)[0])


def test_a_closure_within_the_step_is_averaged() -> None:
    def create(model: Any) -> torch.optim.Optimizer:
        return torch.optim.LBFGS(model[1].parameters(), max_iter=3, line_search_fn="strong_wolfe")

    def search(model: Any, batch: Any, optimizer: Any) -> Tensor:
        def closure() -> Tensor:
            optimizer.zero_grad()
            loss = F.mse_loss(model[1](batch[0]), batch[0][:, :1])
            loss.backward()
            return loss

        return optimizer.step(closure)

    weights, history = fit(4, X[:32], step=search, optimizer=create, mode="allreduce")
    model = make_model()
    optimizer = create(model)
    for _ in range(2):
        search(model, [X[:32]], optimizer)
    assert_same(weights, parameters_to_vector(model.parameters()))
    assert history["epochs"][-1]["evaluations"] == optimizer.state_dict()["state"][0]["func_evals"]


def test_training_goes_on_without_a_lost_worker() -> None:
    world = VirtualWorld(4, faults=[Fault(2, 1, FaultKind.DIE)])
    weights, history = fit(comm=world, mode="allreduce")
    assert [entry["samples"] for entry in history["epochs"]] == [44, 88]
    assert weights.isfinite().all()


def change_by_data(model: Any, batch: Any, optimizers: Any) -> None:
    model[0].bias.data += batch[0].mean()


def train_frozen(model: Any) -> Any:
    model = copy.deepcopy(model)
    model[1].requires_grad_(False)
    return model


@pytest.mark.parametrize(
    ("options", "error", "message"),
    [
        ({"mode": "downpour"}, OptionsError, "give mode='allreduce', easgd or local"),
        ({"step": lambda model, batch: model[0](batch[0]).mean()}, OptionsError, r"\(model, batch, optimizers\)"),
        ({"optimizer": "adam"}, OptionsError, "define get_optimizer"),
        ({"compress": "sign"}, OptionsError, "does not work with `compress`"),
        ({"model": train_frozen(make_model())}, OptionsError, "was frozen when the model was built"),
        ({"step": step_by_data}, TrainingError, "rank 1 ends its step where rank 2 steps optimizer 0"),
        ({"step": change_by_data}, TrainingError, "different weights"),
    ],
)
def test_faults_end_in_one_line(options: dict[str, Any], error: type[Exception], message: str) -> None:
    with pytest.raises(error, match=message):
        fit(2, **{"mode": "allreduce", **options})
