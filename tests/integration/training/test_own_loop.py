"""A custom loop in one process: it trains as without nnlo, and its mistakes are named."""

from __future__ import annotations

import copy
import signal
from unittest import mock

import pytest
import torch
from torch.utils.data import DataLoader

import nnlo
from nnlo.errors import OptionsError
from nnlo.logs import LOG
from tests.integration.models import workloads
from tests.support import loops
from tests.support.loops import Alone, batches, network, running, train


@pytest.mark.sampled(7)
@pytest.mark.parametrize("mode", ["allreduce", "local", "downpour"])
@pytest.mark.parametrize("name", ["resnet", "masked_transformer", "packed_lstm", "vae", "experts", "graph_batch"])
def test_it_trains_as_without_nnlo(name, mode):
    torch.manual_seed(0)
    one = getattr(workloads, name)()
    loader = DataLoader(one.samples, 6, collate_fn=one.collate)
    settings = {"optimizer": one.optimizer, "loss": one.loss, "clip": 0.5}
    expected = train(Alone(), copy.deepcopy(one.model), loader, **settings)
    with running(mode=mode) as run:
        torch.testing.assert_close(train(run, one.model, loader, **settings), expected, atol=1e-5, rtol=1e-5)


def prepare(run):
    model = network()
    return run.prepare(model, loops.adamw(model), batches(9))


def test_the_objects_stay_the_users_and_work_afterwards():
    model = network()
    optimizer = loops.adamw(model)
    parameters = list(model.parameters())
    with running() as run:
        assert run.prepare(model, optimizer, None) == (model, optimizer, None)
        loader = run.prepare(batches(9))
        for _ in range(2):
            for batch in loader:
                optimizer.zero_grad()
                assert parameters[0].grad is None
                run.backward(loops.classify(model, batch))
                optimizer.step()
        assert len(run.finish()["epochs"]) == 2
    assert all(one is other for one, other in zip(parameters, model.parameters(), strict=True))
    loops.classify(model, batch).backward()
    optimizer.step()
    assert optimizer.state[parameters[0]]["step"] == 11


@pytest.mark.parametrize("mode", ["allreduce", "downpour", "easgd"])
def test_the_model_can_be_saved_and_copied_within_the_loop(mode, tmp_path):
    from safetensors.torch import load_file, save_file

    with running(mode=mode) as run:
        model, optimizer, loader = prepare(run)
        for _ in run.epochs(1):
            for batch in loader:
                optimizer.zero_grad()
                run.backward(loops.classify(model, batch))
                optimizer.step()
            torch.save([model, optimizer.state_dict()], tmp_path / "whole.pt")
            save_file(model.state_dict(), tmp_path / "weights")
            torch.testing.assert_close(load_file(tmp_path / "weights"), copy.deepcopy(model).state_dict())


def test_a_parameter_that_is_frozen_after_prepare_can_be_trained_later():
    def script(run):
        model, optimizer, loader = prepare(run)
        model[0].requires_grad_(False)
        for _ in run.epochs(2):
            for batch in loader:
                optimizer.zero_grad()
                run.backward(loops.classify(model, batch))
                optimizer.step()
            model.requires_grad_(True)
        return model.state_dict()

    expected = script(Alone())
    with running() as run:
        torch.testing.assert_close(script(run), expected)


@pytest.mark.parametrize(
    ("mode", "step", "text"),
    [
        ("allreduce", lambda run, model, optimizer, loss: (loss.backward(), optimizer.step()), "loss.backward"),
        ("allreduce", lambda run, model, optimizer, loss: (run.backward(loss), loops.adamw(model).step()), "prepared"),
        ("allreduce", lambda run, model, optimizer, loss: run.log(loss=torch.ones(2)), "run.log"),
        ("downpour", lambda run, model, optimizer, loss: optimizer.step(lambda: loss), "no closure"),
        ("downpour", lambda run, model, optimizer, loss: optimizer.step(), "after run.backward"),
    ],
)
def test_a_mistake_in_the_loop_is_named(mode, step, text):
    with pytest.raises(OptionsError, match=text), running(mode=mode) as run:
        model, optimizer, loader = prepare(run)
        for batch in loader:
            step(run, model, optimizer, loops.classify(model, batch))


@pytest.mark.parametrize("options", [{"lr": 0.1}, {"batch": 4}, {"amp": "bf16"}, {"master_trains": False}])
def test_an_option_that_cannot_work_is_refused(options):
    with pytest.raises(OptionsError, match=next(iter(options))):
        nnlo.init(**options)


@pytest.mark.parametrize("limit", [0.01, 100])
def test_changes_to_the_weights_that_a_server_loses_are_warned_of(limit):
    model = network()
    with running(mode="downpour") as run, mock.patch.object(LOG, "warning") as warn:
        train(run, model, batches(9), each_step=lambda batch: model[0].weight.data.clamp_(-limit, limit))
    assert sum("changes weights" in call.args[0] for call in warn.call_args_list) == (limit < 1)


def test_a_run_can_follow_an_exception():
    with pytest.raises(ZeroDivisionError), running() as run:
        train(run, network(), batches(9), each_step=lambda batch: 1 / 0)
    with running() as run:
        train(run, network(), batches(9))


@pytest.mark.parametrize("mode", ["allreduce", "local", "downpour"])
@pytest.mark.parametrize("stop", [(1, 1), (1, 4)])
def test_the_code_before_the_batches_counts_once_in_a_resumed_epoch(mode, stop, tmp_path):
    class Seen(list):
        def state_dict(self):
            return {"epochs": list(self)}

        def load_state_dict(self, state):
            self[:] = state["epochs"]

    def script(run, stop=None):
        model = network()
        optimizer = loops.momentum_sgd(model)
        model, optimizer, loader, seen = run.prepare(model, optimizer, batches(9), Seen())
        for epoch in run.epochs(3):
            seen.append(epoch)
            optimizer.param_groups[0]["lr"] /= 2
            for step, batch in enumerate(loader):
                optimizer.zero_grad()
                run.backward(loops.classify(model, batch))
                optimizer.step()
                if (epoch, step) == stop:
                    signal.raise_signal(signal.SIGUSR1)
        return model.state_dict(), seen

    with pytest.raises(SystemExit, match="85"), nnlo.init(mode=mode, checkpoint=tmp_path, verbose=False) as run:
        script(run, stop)
    with running(mode=mode, checkpoint=tmp_path, restore="auto") as run:
        resumed = script(run)
    torch.testing.assert_close(resumed, script(Alone()))


@pytest.mark.parametrize("mode", ["allreduce", "downpour"])
def test_a_resumed_loop_takes_the_new_settings_of_its_optimizer(mode, tmp_path):
    changed = {"momentum": 0.5, "weight_decay": 0.1, "nesterov": True}

    def script(run, epochs, settings, later=None):
        model = network()
        optimizer = torch.optim.SGD(model.parameters(), 0.1, **settings)
        model, optimizer, loader = run.prepare(model, optimizer, batches(9))
        for epoch in run.epochs(epochs):
            if later and epoch == 1:
                optimizer.param_groups[0].update(later)
            for batch in loader:
                loops.take_step(run, model, optimizer, batch)
        return model.state_dict()

    def resume(epochs, settings):
        with running(mode=mode, checkpoint=tmp_path, restore="auto") as run:
            return script(run, epochs, settings)

    resume(1, {"momentum": 0.1})
    resume(2, changed)
    torch.testing.assert_close(resume(3, changed), script(Alone(), 3, {"momentum": 0.1}, changed))
    with pytest.raises(OptionsError, match=r"weight_decay=0.1, and this run has weight_decay=0.2, but nothing is left"):
        resume(3, changed | {"weight_decay": 0.2})


def test_resuming_needs_the_epochs_of_the_run(tmp_path):
    with running(checkpoint=str(tmp_path)) as run:
        train(run, network(), batches(9), epochs=1)
    with pytest.raises(OptionsError, match="same objects"), running(checkpoint=str(tmp_path), restore="auto") as run:
        model = network()
        run.prepare(model, loops.momentum_sgd(model), batches(9), torch.Generator())
        list(run.epochs(2))
    with running(checkpoint=str(tmp_path), restore="auto") as run:
        resumed = train(run, network(), batches(9))
    torch.testing.assert_close(resumed, train(Alone(), network(), batches(9)))
