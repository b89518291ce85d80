"""Models with their own state_dict, with lazy or resized tensors, or in torch.compile resume, and write their files."""

from __future__ import annotations

import copy

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import OptionsError
from nnlo.migrations.digests import had_digest
from nnlo.model import load_weights
from nnlo.tensors import flat
from tests.integration.models.workloads import Adapter, prepare_qat
from tests.support.loops import Alone, assert_close, assert_same, classify, dataset, momentum_sgd, network, running

DATA = TensorDataset(*dataset(24).tensors[:2])


def quantised():
    return prepare_qat(network())


def adapter():
    torch.manual_seed(0)
    return Adapter()


def lazy():
    torch.manual_seed(0)
    return nn.Sequential(nn.LazyLinear(8), nn.LazyBatchNorm1d(), nn.LazyLinear(3))


def compile_module(module):
    return torch.compile(module, backend="eager")


def read_tensors(model):
    return [*model.parameters(), *model.buffers()]


def fit(model, epochs, **options):
    nnlo.fit(model, DataLoader(DATA, 6), optimizer=momentum_sgd(model), epochs=epochs, verbose=False, **options)
    return model


def run_loop(run, model, epochs, teacher=None):
    model, optimizer, loader, teacher = run.prepare(model, momentum_sgd(model), DataLoader(DATA, 6), teacher)
    for _ in run.epochs(epochs):
        for batch in loader:
            optimizer.zero_grad()
            run.backward(classify(model, batch))
            optimizer.step()
            if teacher is not None:
                teacher(batch[0])
                for average, parameter in zip(teacher.parameters(), model.parameters(), strict=True):
                    average.detach().lerp_(parameter.detach(), 0.3)
    return model


def loop(model, epochs, teacher=None, **options):
    with running(**options) as run:
        return run_loop(run, model, epochs, teacher)


@pytest.mark.sampled
@pytest.mark.parametrize("mode", ["allreduce", "downpour", "local", "easgd"])
@pytest.mark.parametrize("build", [quantised, adapter, lazy])
def test_a_loop_resumes_to_the_same_bits(build, mode, tmp_path):
    loop(build(), 1, mode=mode, checkpoint=tmp_path)
    resumed = loop(build(), 2, mode=mode, restore=tmp_path)
    assert_same(read_tensors(resumed), read_tensors(loop(build(), 2, mode=mode)))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("options", [{"split_batches": True}, {"synchronous": True}, {"mode": "dsgd"}], ids=str)
@pytest.mark.parametrize("build", [quantised, adapter])
def test_fit_resumes_to_the_same_bits(build, options, tmp_path):
    def train(epochs, **files):
        return fit(build(), epochs, comm=VirtualWorld(4), **options, **files)

    train(1, checkpoint=tmp_path)
    assert_same(read_tensors(train(2, restore=tmp_path)), read_tensors(train(2)))


@pytest.mark.parametrize("way", ["loop", "fit", "validated"])
def test_quantisation_aware_training_equals_a_plain_loop(way, caplog):
    options = {"val_data": DATA} if way == "validated" else {}
    trained = (loop if way == "loop" else fit)(quantised(), 2, **options)
    assert_close(read_tensors(trained), read_tensors(run_loop(Alone(), quantised(), 2)))
    assert "not exchanged" not in caplog.text


@pytest.mark.parametrize("train", [fit, loop])
@pytest.mark.parametrize("build", [quantised, adapter])
def test_a_finished_run_and_its_files_give_the_trained_state(build, train, tmp_path):
    options = {"checkpoint": tmp_path / "checkpoints", "restore": "auto"}
    trained = train(build(), 1, output=tmp_path, **options)
    again = train(build(), 1, **options)
    assert_same(read_tensors(again), read_tensors(trained))
    assert_same(again.state_dict(), trained.state_dict())
    paths = list(tmp_path.glob("*_weights.*"))
    assert len(paths) == 2
    for path in paths:
        loaded = build()
        load_weights(loaded, path)
        assert_same(loaded.state_dict(), trained.state_dict())


def test_a_file_has_what_the_state_dict_of_a_compiled_model_gives(tmp_path):
    model = adapter()
    fit(compile_module(model), 1, output=tmp_path, save_trainable_only=True)
    assert_same(dict(torch.load(*tmp_path.glob("*.pt"))), model.state_dict())


def test_a_file_of_a_model_that_saves_some_tensors_loads(tmp_path):
    class Partial(nn.Linear):
        def state_dict(self):
            return {"bias": self.bias.detach()}

    trained = fit(Partial(6, 3), 1, output=tmp_path)
    loaded = Partial(6, 3)
    load_weights(loaded, *tmp_path.glob("*.pt"))
    assert torch.equal(loaded.bias, trained.bias)


def test_models_that_train_together_each_give_their_state_dict(tmp_path):
    first, second = adapter(), network()
    with running(output=tmp_path) as run:
        optimizer = momentum_sgd(nn.ModuleList([first, second]))
        run.prepare(first, second, optimizer)
        for _ in run.steps(1):
            run.backward(classify(first, DATA[:]) + classify(second, DATA[:]))
            optimizer.step()
    expected = {f"0.{name}": value for name, value in first.state_dict().items()} | second.state_dict(prefix="1.")
    assert_same(dict(torch.load(*tmp_path.glob("*.pt"))), expected)


def test_a_prepared_model_that_is_not_trained_resumes_with_all_its_state(tmp_path):
    teachers = [adapter() for _ in range(3)]
    loop(adapter(), 1, compile_module(teachers[0]), checkpoint=tmp_path)
    loop(adapter(), 2, teachers[1], restore=tmp_path)
    loop(adapter(), 2, teachers[2])
    assert_same(read_tensors(teachers[1]), read_tensors(teachers[2]))
    assert teachers[1].warmth == teachers[2].warmth


@pytest.mark.parametrize("other", [nn.Linear(6, 4), nn.Linear(6, 3, bias=False)], ids=["wider", "smaller"])
def test_another_prepared_model_is_refused(other, tmp_path):
    with running(checkpoint=tmp_path) as run:
        run.prepare(nn.Linear(6, 3))
        run_loop(run, network(), 1)
    with (
        pytest.raises(OptionsError, match=r"'weight' of the shape|a model with 'bias'"),
        running(restore=tmp_path) as run,
    ):
        run.prepare(other)
        run_loop(run, network(), 2)


def test_a_lazy_layer_that_the_first_loss_does_not_reach_is_named():
    model = adapter()
    model.unused = nn.LazyBatchNorm1d()
    with pytest.raises(OptionsError, match="LazyBatchNorm1d is lazy, and has no shape when the training starts"):
        loop(model, 1)


def compile_at(model, paths):
    for path in paths:
        if not path:
            return compile_module(model)
        model.set_submodule(path, compile_module(model.get_submodule(path)))
    return model


@pytest.mark.parametrize(
    "paths", [[""], ["head"], ["blocks.1"], ["blocks.0", "blocks.1"], ["stem", "head", ""]], ids=str
)
def test_a_digest_with_the_names_of_torch_compile_is_recognised(paths):
    blocks = nn.ModuleList(nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2)) for _ in range(2))
    model = nn.ModuleDict({"stem": nn.Linear(2, 2).requires_grad_(False), "blocks": blocks, "head": nn.Linear(2, 2)})
    earlier = flat.Layout.of(compile_at(copy.deepcopy(model), paths), rename=str).digest
    assert had_digest(model, None, earlier)
    nn.init.ones_(model["stem"].weight)
    assert not had_digest(model, None, earlier)
