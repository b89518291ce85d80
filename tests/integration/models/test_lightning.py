"""The counters of a Lightning module, and what nnlo says of the missing Trainer."""

import copy
import os
from unittest.mock import patch

import pytest
import torch
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import OptionsError
from nnlo.logs import WARNED_ONCE
from nnlo.manager.setup.lightning import TrainerStandIn
from tests.support.lightning import (
    Net,
    Preparing,
    assert_hooks_run_once,
    fit_recording,
    lightning,
    load_pairs,
    prepare,
    run_step,
)
from tests.support.script_objects import Batches


def test_the_counters_go_on_after_a_resume(tmp_path):
    options = {"checkpoint": tmp_path, "restore": "auto"}
    assert fit_recording(epochs=1, **options)[-3:] == [(0, 0), (0, 1), (0, 2)]
    assert fit_recording(epochs=2, **options)[-3:] == [(1, 3), (1, 4), (1, 5)]


@pytest.mark.parametrize("splits", [False, True])
def test_accumulated_batches_count_as_one_step(splits):
    options = {"split_batches": True, "comm": VirtualWorld(3)} if splits else {}
    assert set(fit_recording(epochs=2, sync_every=2, **options)) == {(0, 0), (0, 1), (1, 2), (1, 3)}


def test_a_callback_sees_the_counters():
    seen = []

    class Reader(nnlo.Callback):
        def on_epoch_begin(self, epoch, logs):
            seen.append((self.manager.model.current_epoch, self.manager.model.global_step))

        on_epoch_end = on_epoch_begin

    fit_recording(epochs=2, callbacks=[Reader()])
    assert seen == [(0, 0), (0, 3), (1, 3), (1, 6)]


def test_one_warning_names_what_is_not_called(caplog):
    fit_recording(epochs=1, comm=VirtualWorld(3))
    assert caplog.text.count("does not call on_train_epoch_start, validation_step of Net") == 1
    fit_recording(epochs=1, validation_step=lambda model, batch: model.validation_step(batch, 0))
    assert "does not call on_train_epoch_start of Net" in caplog.text


@pytest.mark.parametrize("returns_values", [False, True])
def test_self_log_warns_only_if_the_step_returns_no_further_values(returns_values, caplog):
    def step(model, batch):
        loss = model.training_step(batch, 0)
        return {"loss": loss, "twice": 2 * loss} if returns_values else loss

    WARNED_ONCE.clear()
    nnlo.fit(Net(), Batches(), Batches(), step=step, optimizer="sgd", epochs=1, comm=VirtualWorld(3))
    assert caplog.text.count("self.log is not recorded") == (not returns_values)


def test_the_missing_trainer_names_the_way_out():
    with pytest.raises(OptionsError, match=r"trainer\.max_epochs: give the module the value"):
        fit_recording(lambda model: model.trainer.max_epochs)


def test_local_ranks_count_the_workers_of_a_host():
    trainers = [TrainerStandIn(Net(), rank, {1: "a", 2: "b", 3: "a"}) for rank in range(4)]
    assert [(trainer.global_rank, trainer.local_rank) for trainer in trainers] == [(0, 0), (0, 0), (1, 0), (2, 1)]


@pytest.mark.parametrize("use", [lambda model: model.optimizers(), lambda model: model.manual_backward(torch.ones(()))])
def test_manual_optimization_names_the_way_out(use):
    def read(model):
        model.automatic_optimization = False
        use(model)

    with pytest.raises(OptionsError, match="for manual optimization, give a step"):
        fit_recording(read)


def test_the_module_may_print_and_log_a_dict(capsys):
    def read(model):
        model.log_dict({"one": 1.0}, sync_dist=True)
        model.print("at step", model.global_step)

    fit_recording(read, epochs=1)
    assert "at step 2" in capsys.readouterr().out


class Scheduled(Net):
    """Its weights depend on both counters and on a scheduler."""

    on_train_epoch_start = lightning.LightningModule.on_train_epoch_start

    def training_step(self, batch, index):
        return super().training_step(batch, index) * (1 + self.current_epoch) / (1 + self.global_step)

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), 0.1, momentum=0.9)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": scheduler, "interval": "step", "frequency": 2}}


@pytest.mark.filterwarnings("ignore:::pytorch_lightning")
def test_fit_reaches_the_weights_of_the_trainer():
    from pytorch_lightning.plugins.environments import LightningEnvironment  # without it, the Trainer starts MPI

    # The frequency divides the 4 batches: Lightning counts it anew in each epoch, and nnlo counts on.
    loader = DataLoader(TensorDataset(torch.randn(24, 3).double(), torch.randn(24, 1).double()), 6)
    net = Scheduled()
    reference = copy.deepcopy(net)
    with patch.dict(os.environ):
        trainer = lightning.Trainer(accelerator="cpu", max_epochs=3, barebones=True, plugins=LightningEnvironment())
        trainer.fit(reference, loader)
    nnlo.fit(
        net,
        loader,
        step=lambda model, batch: model.training_step(batch, 0),
        optimizer=lambda model: model.configure_optimizers(),
        epochs=3,
        split_batches=True,
        comm=VirtualWorld(3),
    )
    torch.testing.assert_close(net.state_dict(), reference.state_dict())


def run_last_hook_and_step(model, batch):
    return run_step(model, model.on_after_batch_transfer(batch, 0))


def run_manual_step(model, batch, optimizer):
    optimizer.zero_grad()
    loss = run_last_hook_and_step(model, batch)
    loss.backward()
    optimizer.step()
    return loss


@pytest.mark.parametrize("ranks", [1, 3])
@pytest.mark.parametrize(
    "how",
    [{"step": run_step}, {"step": run_last_hook_and_step}, {"step": run_manual_step}, {"loss": "mse"}],
    ids=["step", "step that calls a hook", "manual step", "no step"],
)
def test_the_batch_hooks_run_once_before_each_step(how, ranks, caplog):
    assert_hooks_run_once(**how, **({"comm": VirtualWorld(ranks)} if ranks > 1 else {}))
    assert "batch_transfer" not in caplog.text and "batch_to_device" not in caplog.text


def test_evaluate_and_predict_call_the_batch_hooks():
    loader, net = load_pairs(), Preparing()
    x, y = prepare(loader.dataset.tensors)
    assert nnlo.evaluate(net, loader, step=run_step)["loss"] == pytest.approx((net(x) - y).square().mean().item())
    torch.testing.assert_close(nnlo.predict(net, loader), net(x))
    torch.testing.assert_close(nnlo.predict(net, x), net(x))
