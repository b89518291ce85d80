"""`nnlo.evaluate` and `nnlo.predict` warn in a callback if, and only if, the model has older weights."""

import pytest

import nnlo
from tests.support.loops import batches, dataset, momentum_sgd, network, running, train, warnings_of_nnlo

DATA = dataset().tensors[:2]


def make_callback(hook, look, **attributes):
    return type("Look", (nnlo.Callback,), {hook: lambda self, *_: look(self.manager.model), **attributes})()


def count_warnings(callback, **options):
    with warnings_of_nnlo() as texts:
        nnlo.fit(network(), DATA, DATA, batch=15, epochs=2, log_every=1, callbacks=[callback], verbose=False, **options)
    return sum("older weights" in text and "validate_every" in text for text in texts)


@pytest.mark.parametrize("call", [nnlo.evaluate, nnlo.predict])
@pytest.mark.parametrize("hook", ["on_train_batch_end", "on_steps_logged"])
def test_older_weights_get_one_warning(hook, call):
    assert count_warnings(make_callback(hook, lambda model: call(model, DATA))) == 1


@pytest.mark.parametrize("hook", ["on_train_begin", "on_epoch_begin", "on_test_end", "on_epoch_end", "on_train_end"])
def test_other_hooks_get_none(hook):
    assert count_warnings(make_callback(hook, lambda model: nnlo.predict(model, DATA))) == 0


def test_a_part_of_the_model_gets_one():
    assert count_warnings(make_callback("on_train_batch_end", lambda model: nnlo.predict(model[:1], DATA))) == 1


def test_another_model_gets_none():
    teacher = network()
    assert count_warnings(make_callback("on_train_batch_end", lambda _: nnlo.predict(teacher, DATA))) == 0


def test_a_model_that_is_updated_in_place_gets_none():
    callback = make_callback("on_train_batch_end", lambda model: nnlo.predict(model, DATA), changes_training=False)
    assert count_warnings(callback, mode="downpour") == 0


@pytest.mark.parametrize(("mode", "is_older"), [("allreduce", False), ("downpour", True)])
def test_a_custom_loop(mode, is_older):
    losses = []
    callback = make_callback("on_train_batch_end", lambda model: losses.append(nnlo.evaluate(model, DATA)["loss"]))
    with warnings_of_nnlo() as texts, running(mode=mode, callbacks=[callback]) as run:
        train(run, network(), batches(15), momentum_sgd)
    assert (losses[0] == losses[1]) == is_older
    assert sum("older weights" in text for text in texts) == is_older
