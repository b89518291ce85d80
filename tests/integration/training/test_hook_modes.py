"""Hooks between epochs get the model in eval mode, and training goes on in each layer's own mode."""

import pytest
import torch
import torch.nn.functional as F
from torch import nn

import nnlo
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import TrainingError
from tests.support.jobs import Batches, labelled, same_bits, train_here

X, Y = labelled(48)
BATCHES = [(X[start : start + 12], Y[start : start + 12]) for start in range(0, 48, 12)]
HOOKS = ("on_train_begin", "on_epoch_begin", "on_test_begin", "on_test_end", "on_epoch_end", "on_train_end")
#: The world and the options of the algorithm.
PATHS = {
    "one process": (lambda: None, {}),
    "downpour": (lambda: VirtualWorld(2), {}),
    "allreduce": (lambda: VirtualWorld(3), {"mode": "allreduce"}),
}


def network():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 6), nn.BatchNorm1d(6), nn.Dropout(0.5), nn.BatchNorm1d(6), nn.Linear(6, 4))
    model[3].eval()
    return model


def learn(path, callbacks, build=network):
    make_world, options = PATHS[path]
    algo = nnlo.Algo("sgd", lr=0.1, **options)
    return train_here(make_world(), Batches(BATCHES), algo, build, epochs=2, val=Batches([(X, Y)]), callbacks=callbacks)


def in_all_hooks(action, changes_training=None):
    hooks = {name: lambda self, *args, name=name: action(self.manager.model, name, args[-1]) for name in HOOKS}
    return type("Hooks", (nnlo.Callback,), hooks | {"changes_training": changes_training, "__module__": __name__})()


@pytest.mark.sampled(3)
@pytest.mark.parametrize("changes_training", [None, False])
@pytest.mark.parametrize("path", PATHS)
def test_each_hook_gets_the_model_as_the_validation_had_it(path, changes_training):
    seen = []

    def preview(model, hook, logs):
        assert not any(layer.training for layer in model.modules()), hook
        loss = F.cross_entropy(model(torch.as_tensor(X)), torch.as_tensor(Y)).item()
        if hook in ("on_test_end", "on_epoch_end"):
            assert loss == pytest.approx(logs["val_loss"], rel=1e-5)
        seen.append(hook)
        model.train()

    callbacks = [in_all_hooks(preview, changes_training), in_all_hooks(preview, changes_training)]
    assert same_bits(learn(path, callbacks).state, learn(path, []).state)
    assert set(seen) == set(HOOKS)


def test_hooks_of_a_loop_get_eval_mode_and_leave_the_loop_its_modes():
    seen = set()

    def look(model, hook, logs):
        seen.update(layer.training for layer in model.modules())
        model.train()

    model = network()
    loader = torch.utils.data.DataLoader(list(zip(X, Y, strict=True)), 12)
    with nnlo.init(callbacks=[in_all_hooks(look)], verbose=False) as run:
        model, optimizer, loader = run.prepare(model, torch.optim.SGD(model.parameters(), 0.1), loader)
        for _ in run.epochs(2):
            for x, y in loader:
                assert [layer.training for layer in model] == [True, True, True, False, True]
                optimizer.zero_grad()
                run.backward(F.cross_entropy(model(x), y))
                optimizer.step()
    assert seen == {False}


@pytest.mark.parametrize(
    "change",
    [
        lambda model: model[1].eval(),
        lambda model: model.train()[1].eval(),
        lambda model: (model(torch.as_tensor(X)), model.train()[1].eval()),
    ],
)
def test_a_layer_that_is_meant_to_stay_in_eval_mode_is_refused(change):
    preview = in_all_hooks(lambda model, hook, logs: model.eval()(torch.as_tensor(X)))
    freeze = in_all_hooks(lambda model, hook, logs: hook == "on_epoch_end" and change(model))
    with pytest.raises(TrainingError, match=r"changed '1\.training'.*override the model's train"):
        learn("one process", [preview, freeze])


@pytest.mark.parametrize(
    "use",
    [
        lambda model: model[3].eval(),
        lambda model: model[1].eval().train(),
        lambda model: nnlo.predict(model[0], X),
        lambda model: model.eval(),
    ],
)
def test_modes_that_are_set_for_the_hook_alone_change_nothing(use):
    callback = in_all_hooks(lambda model, hook, logs: use(model))
    assert same_bits(learn("one process", [callback]).state, learn("one process", []).state)


@pytest.mark.slow
def test_the_last_hook_may_export_the_model():
    x = torch.as_tensor(X)
    outputs = []

    def export(model, hook, logs):
        if hook == "on_train_end":
            outputs.extend([torch.export.export(model, (x,), strict=True).module()(x), model(x)])

    learn("one process", [in_all_hooks(export)])
    torch.testing.assert_close(*outputs)


class MergingAdapter(nn.Linear):
    """As LoRA is often written: `eval()` adds the update to the frozen weight, and `train()` takes it out again."""

    def __init__(self):
        torch.manual_seed(0)
        super().__init__(8, 4)
        self.weight.requires_grad_(False)
        self.update = nn.Parameter(torch.zeros(4, 8))
        self.is_merged = False

    def train(self, mode=True):
        if self.is_merged == mode:
            self.weight.data.add_(self.update.data, alpha=-1 if mode else 1)
            self.is_merged = not mode
        return super().train(mode)

    def forward(self, x):
        return F.linear(x, self.weight if self.is_merged else self.weight + self.update, self.bias)


@pytest.mark.parametrize("has_callback", [False, True])
def test_what_a_models_own_eval_does_is_undone_by_its_train(has_callback):
    data = torch.as_tensor(X), torch.as_tensor(Y)
    model = MergingAdapter()
    callbacks = [in_all_hooks(lambda model, hook, logs: None)] if has_callback else []
    options = {"optimizer": "sgd", "lr": 0.1, "batch": 48, "epochs": 3, "callbacks": callbacks, "verbose": False}
    history = nnlo.fit(model, data, data, **options)
    plain = MergingAdapter()
    optimizer = torch.optim.SGD([plain.update, plain.bias], 0.1)
    for entry in history["epochs"]:
        optimizer.zero_grad()
        F.cross_entropy(plain.train()(data[0]), data[1]).backward()
        optimizer.step()
        assert entry["val_loss"] == pytest.approx(F.cross_entropy(plain.eval()(data[0]), data[1]).item(), rel=1e-5)
    torch.testing.assert_close(model.state_dict(), plain.train().state_dict())
