"""What a callback saves of `manager.model` and `manager.optimizer` is what a plain loop would save."""

from __future__ import annotations

from functools import partial

import pytest
import safetensors.torch
import torch
from torch import nn
from torch.optim import SGD, Adam, NAdam

import nnlo
from nnlo.comm.costs import Costs, Fault, FaultKind
from nnlo.comm.virtual import VirtualWorld
from nnlo.logs import WARNED_ONCE, warn_once
from tests.support.optimizer_saving import HOOKS, OPTIMIZERS, X, Y, check_hook, check_watcher, make_model, with_groups


def read_each_epoch(model, read, **options):
    results = []

    class Reader(nnlo.Callback):
        def on_epoch_end(self, epoch, logs):
            results.append(read(self.manager))

    nnlo.fit(model, (X, Y), loss="mse", epochs=3, callbacks=[Reader()], verbose=False, **options)
    return results


@pytest.mark.sampled(5)
@pytest.mark.parametrize(("workers", "mode"), [(1, None), (1, "downpour"), (2, "downpour")])
@pytest.mark.parametrize("given", [Adam, NAdam, partial(SGD, lr=0.1, momentum=0.9), with_groups])
def test_the_optimizers_state_dict_is_that_of_a_plain_loop(given, workers, mode):
    options = {"optimizer": given, "batch": len(X) // workers, "mode": mode}
    if workers > 1:
        options |= {"comm": VirtualWorld(workers + 1), "synchronous": True}
    saved = read_each_epoch(make_model(), lambda manager: manager.optimizer.state_dict(), **options)
    model = make_model()
    plain = given(model if given is with_groups else model.parameters())
    for epoch in range(3):
        plain.zero_grad()
        nn.functional.mse_loss(model(X), Y).backward()
        plain.step()
        torch.testing.assert_close(saved[epoch]["state"], plain.state_dict()["state"])
        assert saved[epoch]["param_groups"] == plain.state_dict()["param_groups"]


@pytest.mark.sampled(3)
@pytest.mark.parametrize("hook", HOOKS)
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_by_default_a_hook_gets_the_state_of_the_workers(name, hook, caplog):
    warn_once.cache_clear()
    WARNED_ONCE.clear()
    check_hook(hook, OPTIMIZERS[name], comm=VirtualWorld(4))
    assert "only the settings" not in caplog.text


def test_by_default_a_callback_that_only_watches_gets_the_state():
    check_watcher(comm=VirtualWorld(4))


def test_the_next_worker_gives_the_state_once_the_first_is_lost():
    world = VirtualWorld(4, costs=Costs(compute=1e-3, notice=0.02), faults=[Fault(1, 1, FaultKind.DIE)])
    check_hook("on_train_end", Adam, comm=world)


@pytest.mark.parametrize("options", [{"mode": "local"}, {"n_servers": 2}])
def test_without_the_state_the_dict_fits_and_a_warning_names_the_fix(options, caplog):
    warn_once.cache_clear()
    WARNED_ONCE.clear()
    model = make_model()
    options = {"optimizer": Adam, "batch": 4, "comm": VirtualWorld(4), **options}
    saved = read_each_epoch(model, lambda manager: manager.optimizer.state_dict(), **options)
    assert saved[-1] == Adam(model.parameters()).state_dict()
    assert caplog.text.count("save it with checkpoint=") == 1
    assert "downpour" not in caplog.text


def test_safetensors_saves_the_model(tmp_path):
    model = make_model().append(nn.BatchNorm1d(2))
    path = tmp_path / "model.safetensors"
    read_each_epoch(model, lambda manager: safetensors.torch.save_model(manager.model, path))
    torch.testing.assert_close(safetensors.torch.load_file(path), dict(model.state_dict()))
