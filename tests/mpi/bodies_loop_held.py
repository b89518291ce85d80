"""Gathers and BatchNorm go by the batch that a worker holds, on three ranks."""

import copy

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.optim.swa_utils import AveragedModel, update_bn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from nnlo.errors import DataError, OptionsError
from tests.mpi.bodies import bodies_test
from tests.support import loops
from tests.support.derivatives import OWN_ROWS, REFUSED, UNCERTAIN, take_jvp, take_tangent
from tests.support.loops import Alone, running

test = bodies_test(ranks=(3,), seconds=60, others=())


def batches(samples, size=8):
    """With 27 samples, the last batch of 3 leaves two of the three workers a padding batch."""
    x, y, _ = loops.dataset(samples).tensors
    return DataLoader(TensorDataset(x.double(), y), size)


def network(*layers):
    return loops.network(*layers).double()


def assert_exact(found, expected):
    torch.testing.assert_close(found, expected, atol=1e-9, rtol=1e-9)


def compare(comm, script, warning=None, sync_batchnorm=None):
    """Run the script without nnlo and on all ranks, where it must get no other warning than the one given."""
    expected = script(Alone())
    with loops.warnings_of_nnlo() as texts, running(comm, split_batches=True, sync_batchnorm=sync_batchnorm) as run:
        assert_exact(script(run), expected)
    assert all(warning and warning in text for text in texts), texts


def backward(run, loss, batch):
    loss.backward() if isinstance(run, Alone) else run.backward(loss, batch=batch)


def loss_of(output, y):
    """No tensor that is gathered is one of the batch itself."""
    return F.cross_entropy(*nnlo.gather((output * 2, y.clone()))).square()


# Padding.


@pytest.mark.sampled(1)
@pytest.mark.parametrize("way", ["in turn", "backwards", "forward passes first", "one loss"])
def body_a_group_may_end_with_a_padding_batch(comm, way):
    def script(run):
        model = network(nn.BatchNorm1d(8))
        model, optimizer, loader = run.prepare(model, loops.momentum_sgd(model), batches(27))
        for _ in run.epochs(2):
            stream = iter(loader)
            for _ in range(2):
                group = [next(stream), next(stream)][:: -1 if way == "backwards" else 1]
                optimizer.zero_grad()
                outputs = (model(x / 2) for x, _ in group)
                outputs = list(outputs) if way == "forward passes first" else outputs
                losses = (loss_of(output, y) for output, (_, y) in zip(outputs, group, strict=True))
                for loss, batch in zip([sum(losses)] if way == "one loss" else losses, group, strict=False):
                    backward(run, loss, batch)
                optimizer.step()
        return model.state_dict()

    compare(comm, script)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("way", ["first is short", "second is short", "compiled"])
def body_one_of_two_loaders_may_have_a_padding_batch(comm, way):
    sizes = (27, 32) if way == "first is short" else (32, 27)

    def script(run):
        model = network(nn.BatchNorm1d(8))
        forward = torch.compile(model, backend="eager") if way == "compiled" else model
        model, optimizer, *loaders = run.prepare(model, loops.momentum_sgd(model), *map(batches, sizes))
        for _ in run.epochs(2):
            for pair in zip(*loaders, strict=True):
                optimizer.zero_grad()
                outputs = [forward(x.flip(1)) for x, _ in pair]
                run.backward(sum(loss_of(output, y) for output, (_, y) in zip(outputs, pair, strict=True)))
                optimizer.step()
        return model.state_dict()

    compare(comm, script)


def body_one_of_two_loaders_may_give_each_worker_one_sample(comm):
    def script(run):
        model = network()
        model, optimizer, *loaders = run.prepare(model, loops.plain_sgd(model), batches(16), batches(6, size=3))
        for (x, y), (other, _) in zip(*loaders, strict=True):
            output, y, scores = nnlo.gather((model(x), y, model(other).sum(1)))
            run.backward(F.cross_entropy(output, y) + scores.square().mean())
            optimizer.step()
        return model.state_dict()

    compare(comm, script, sync_batchnorm=False)


def body_one_loss_of_unequal_parts_of_two_loaders_is_exact(comm):
    def script(run):
        model = network()
        model, optimizer, *loaders = run.prepare(model, loops.plain_sgd(model), batches(16), batches(18, size=9))
        for gathers, pair in zip((True, False), zip(*loaders, strict=True), strict=True):
            run.backward(sum((loss_of if gathers else F.cross_entropy)(model(x), y) for x, y in pair))
            optimizer.step()
        return model.state_dict()

    compare(comm, script)


def body_a_tensor_of_both_kinds_of_batch_is_warned_of(comm):
    with loops.warnings_of_nnlo() as texts, running(comm, split_batches=True) as run:
        model = network()
        model, optimizer, *loaders = run.prepare(model, loops.plain_sgd(model), batches(16), batches(11))
        for _ in run.epochs(1):
            for first, second in zip(*loaders, strict=True):
                run.backward(nnlo.gather(model(torch.cat([first[0], second[0]]))).mean())
                optimizer.step()
    assert any("counts some samples twice" in text for text in texts) == (comm.rank > 0)


def body_a_drawn_part_lasts_through_the_steps_of_two_optimizers(comm):
    def script(run):
        models = run.prepare(network(nn.BatchNorm1d(8)), network(nn.BatchNorm1d(8)))
        optimizers = run.prepare(*map(loops.momentum_sgd, models))
        counts = []
        for _ in run.epochs(2):
            for batch in batches(11):
                x, y = batch if isinstance(run, Alone) else run.split(batch)
                for model, optimizer in zip(models, optimizers, strict=True):
                    optimizer.zero_grad()
                    run.backward(loss_of(model(x), y))
                    optimizer.step()
                counts.append(len(nnlo.gather(y + 0)))
        return [model.state_dict() for model in models], counts

    compare(comm, script)


# Whole batches.


@pytest.mark.sampled(1)
@pytest.mark.parametrize("way", ["no_grad", "eval", "eval in a pass", "eval after split"])
def body_a_validation_on_whole_batches_is_not_joined(comm, way):
    def script(run):
        model = network()
        model, optimizer = run.prepare(model, loops.momentum_sgd(model))
        loader = batches(24) if way == "eval after split" else run.prepare(batches(24))
        counts = []

        def validate():
            model.train(way == "no_grad")
            with torch.set_grad_enabled(way in ("eval", "eval after split")):
                counts.extend(len(nnlo.gather((model(x).argmax(1), y))[1]) for x, y in batches(11))
            model.train()

        for _ in run.epochs(2):
            for batch in loader:
                x, y = run.split(batch) if way == "eval after split" and not isinstance(run, Alone) else batch
                optimizer.zero_grad()
                run.backward(loss_of(model(x), y))
                optimizer.step()
                if way == "eval in a pass":
                    validate()
            validate()
        return counts

    compare(comm, script)


@pytest.mark.parametrize("function", ["run.gather", "nnlo.gather"])
def body_equal_tensors_are_joined_like_any_others(comm, function):
    with loops.warnings_of_nnlo() as texts, running(comm, split_batches=True) as run:
        gather = run.gather if function == "run.gather" else nnlo.gather

        def validate(_):
            with torch.no_grad():
                assert len(gather((torch.arange(4), torch.arange(4)))[0]) == 12

        loops.train(run, network(), batches(16), each_step=validate)
    assert texts == []


# Scalars.


class WithScalars(nn.Module):
    def __init__(self, shape=()):
        super().__init__()
        self.layers = network()
        self.temperature = nn.Parameter(torch.ones(shape, dtype=torch.float64))

    def forward(self, x):
        output = self.layers(x)
        return output, self.temperature.exp(), output.square().mean()


def body_scalar_outputs_stay_as_they_are(comm):
    def script(run):
        def loss(model, batch):
            (output, scale, term), y = nnlo.gather((model(batch[0]), batch[1]))
            return F.cross_entropy(scale * output, y).square() + term

        return loops.train(run, WithScalars(), batches(27), loss=loss)

    compare(comm, script)


def body_a_temperature_with_an_axis_is_named_and_a_vector_loss_refused(comm):
    with loops.warnings_of_nnlo() as texts, running(comm, split_batches=True) as run:
        model, loader = run.prepare(WithScalars((1,)), batches(8))
        for x, _ in loader:
            output, scale, _ = nnlo.gather(model(x))
            with pytest.raises(OptionsError, match=r"the loss has the shape \(3,\)"):
                run.backward(output.mean() * scale)
    assert any("make it a scalar by .squeeze()" in text for text in texts) == (not comm.rank)


@pytest.mark.parametrize(
    ("way", "cure"), [("split", "before run.split"), ("loader", "collate_whole=True"), ("whole", "pad in collate_fn")]
)
def body_the_cure_for_unequal_shapes_fits_the_way_of_the_batch(comm, way, cure):
    with running(comm, split_batches=True, collate_whole=way == "whole") as run:
        source = batches(8) if way == "split" else run.prepare(batches(8))
        for batch in source:
            x, _ = run.split(batch) if way == "split" else batch
            with pytest.raises(DataError, match=cure):
                nnlo.gather(x[:, : 1 + run.worker])


# Derivatives.


class Centred(nn.Module):
    def forward(self, x):
        return x - nnlo.gather(x).square().mean(0)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("epochs", ["run.epochs", "range"])
def body_a_gradient_penalty_passes_through_a_model_that_gathers(comm, epochs):
    def script(run):
        model = network(Centred())
        model, optimizer, loader = run.prepare(model, loops.plain_sgd(model), batches(27))
        for _ in run.epochs(2) if epochs == "run.epochs" else range(2):
            for x, _ in loader:
                optimizer.zero_grad()
                (slopes,) = torch.autograd.grad(model(x.requires_grad_()).sum(), x, create_graph=True)
                run.backward(nnlo.gather(slopes).norm())
                optimizer.step()
        return model.state_dict()

    compare(comm, script)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("way", list(OWN_ROWS))
def body_a_derivative_of_own_rows_is_exact(comm, way):
    def loss(model, batch):
        slopes = OWN_ROWS[way](model, batch[0].clone().requires_grad_())
        return loss_of(model(batch[0] + slopes), batch[1])

    def script(run):
        model = network(Centred())
        loops.train(run, model, batches(27), loss=loss, epochs=1)
        return model.state_dict()

    compare(comm, script)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("way", [*UNCERTAIN, "forward mode"])
def body_a_derivative_that_may_be_right_gets_no_warning(comm, way):
    def loss(model, batch):
        change = UNCERTAIN.get(way, take_tangent)(model, batch[0].clone().requires_grad_())
        return loss_of(model(batch[0] + change), batch[1])

    expected = loops.train(Alone(), network(Centred()), batches(27), loss=loss, epochs=1)
    with loops.warnings_of_nnlo() as texts, running(comm, split_batches=True) as run:
        assert_exact(loops.train(run, network(Centred()), batches(27), loss=loss, epochs=1), expected)
    assert not texts


@pytest.mark.sampled(1)
@pytest.mark.parametrize("way", ["dual tensor", "jvp"])
def body_forward_mode_gets_no_warning_in_fit(comm, way):
    def loss(model, batch):
        change = (take_jvp if way == "jvp" else take_tangent)(model, batch[0])
        return loss_of(model(batch[0] + change), batch[1])

    expected = loops.train(Alone(), network(), batches(27), loss=loss, epochs=1)
    model = network()
    options = {"optimizer": loops.momentum_sgd, "epochs": 1, "split_batches": True, "verbose": False}
    with loops.warnings_of_nnlo() as texts:
        nnlo.fit(model, batches(27), step=loss, comm=comm, **options)
    assert_exact(model.state_dict(), expected)
    assert not any("leads through a gather" in text for text in texts)


def body_fit_computes_a_batch_whole_if_a_tangent_needs_the_rows_of_other_workers(comm):
    def loss(model, batch):
        x, y = batch
        _, change = torch.func.jvp(lambda rows: (rows - nnlo.gather(rows).mean(0)).sin(), (x,), (x,))
        return loss_of(model(x + change), y)

    expected = loops.train(Alone(), network(), batches(27), loss=loss, epochs=1)
    model = network()
    with loops.warnings_of_nnlo() as texts:
        nnlo.fit(model, batches(27), step=loss, comm=comm, optimizer=loops.momentum_sgd, epochs=1, verbose=False)
    assert_exact(model.state_dict(), expected)
    assert comm.allreduce(sum("computes each batch whole" in text for text in texts)) == 1


def body_one_worker_may_gather_within_torch_func(comm):
    x = torch.arange(3.0)
    with running(comm.Split(comm.rank)) as run:
        assert_exact(torch.func.grad(lambda x: run.gather(x).sin().sum())(x), x.cos())


def body_a_step_after_a_plain_backward_is_refused(comm):
    model = network(Centred())
    with running(comm, split_batches=True) as run:
        model, optimizer, loader = run.prepare(model, loops.plain_sgd(model), batches(8))
        for x, y in loader:
            loss_of(model(x), y).backward()
            with pytest.raises(OptionsError, match=r"call run.backward\(loss\) instead"):
                optimizer.step()


@pytest.mark.sampled(2)
@pytest.mark.parametrize("way", [*REFUSED, "jvp"])
def body_other_derivatives_are_refused(comm, way):
    def loss(model, batch):
        with pytest.raises(OptionsError, match="before the gather"):
            REFUSED.get(way, take_jvp)(model, batch[0].clone().requires_grad_())
        model.zero_grad()
        return loss_of(model(batch[0]), batch[1])

    with running(comm, split_batches=True) as run:
        loops.train(run, network(Centred()), batches(8), loss=loss, epochs=1)


class Checkpointed(Centred):
    def forward(self, x):
        return checkpoint(super().forward, x, use_reentrant=True)


@pytest.mark.parametrize("way", ["prepared", "split"])
def body_a_reentrant_checkpoint_may_gather(comm, way):
    def script(run):
        model = network(Checkpointed())
        model, optimizer = run.prepare(model, loops.plain_sgd(model))
        splits = way == "split" and not isinstance(run, Alone)
        for batch in batches(27) if way == "split" else run.prepare(batches(27)):
            x, y = run.split(batch) if splits else batch
            optimizer.zero_grad()
            run.backward(F.cross_entropy(model(x), y))
            optimizer.step()
        return model.state_dict()

    compare(comm, script)


def body_a_reentrant_checkpoint_in_eval_mode_is_refused(comm):
    model = network(Checkpointed()).eval()
    with running(comm, split_batches=True) as run:
        model, _ = run.prepare(model, loops.plain_sgd(model))
        loss = model(run.split(next(iter(batches(8))))[0]).mean()
        with pytest.raises(OptionsError, match="use_reentrant=False"):
            run.backward(loss)


# BatchNorm.


def body_update_bn_follows_the_training(comm):
    def script(run):
        model = network(nn.BatchNorm1d(8))
        average, loader = run.prepare(AveragedModel(model), batches(27))
        loops.train(run, model, loader, loss=lambda model, batch: loss_of(model(batch[0]), batch[1]))
        average.update_parameters(model)
        update_bn(loader, average)
        assert "forward" not in vars(average.module[1])
        return copy.deepcopy(average.state_dict())

    compare(comm, script)


@pytest.mark.parametrize("way", ["loader", "split"])
def body_a_layer_without_running_statistics_sees_the_batch_of_an_evaluation(comm, way):
    def script(run):
        model = network(nn.BatchNorm1d(8, track_running_stats=False))
        model, optimizer, loader = run.prepare(model, loops.plain_sgd(model), batches(16))
        val_loader = run.prepare(batches(11)) if way == "loader" else batches(11)
        outputs = []

        @torch.no_grad()
        def evaluate():
            model.eval()
            if not run.worker:
                model(batches(11).dataset.tensors[0])
            for x, _ in val_loader:
                outputs.append(nnlo.gather(model(x if way == "loader" or isinstance(run, Alone) else run.split(x))))
            model.train()

        for _ in run.epochs(2):
            for batch in loader:
                loops.take_step(run, model, optimizer, batch)
            evaluate()
        evaluate()
        return outputs

    compare(comm, script)
