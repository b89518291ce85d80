"""A Keras model resumes with the rate or the schedule that its optimizer has now."""

import numpy as np
import pytest

import nnlo
from nnlo.errors import OptionsError

keras = pytest.importorskip("keras")
pytestmark = pytest.mark.slow

X = np.random.default_rng(0).normal(size=(8, 3)).astype("float32")
Y = X.sum(1, keepdims=True)


def cosine(steps):
    return keras.optimizers.schedules.CosineDecay(0.1, steps)


def build(rate):
    keras.utils.set_random_seed(1)
    model = keras.Sequential([keras.Input((3,)), keras.layers.Dense(1)])
    model.compile(keras.optimizers.Adam(rate), "mse")
    return model


def fit(rate, epochs, folder, **options):
    model = build(rate)
    nnlo.fit(model, (X, Y), batch=8, epochs=epochs, checkpoint=folder, restore="auto", verbose=False, **options)
    return model


@pytest.mark.parametrize(
    ("first", "second", "words"),
    [
        (cosine(2), cosine(4), "decay_steps=4"),
        (0.1, 0.02, "the learning rate 0.02"),
        (0.1, cosine(4), "CosineDecay"),
        (cosine(2), 0.02, "a constant rate"),
    ],
)
def test_the_new_rate_takes_effect(first, second, words, tmp_path, caplog):
    fit(first, 2, tmp_path)
    resumed = fit(second, 4, tmp_path)
    expected = build(0.1)
    for step, rate in enumerate([first, first, second, second]):
        expected.optimizer.learning_rate = float(rate(step)) if callable(rate) else rate
        expected.train_on_batch(X, Y)
    for got, wanted in zip(resumed.get_weights(), expected.get_weights(), strict=True):
        np.testing.assert_allclose(got, wanted, atol=2e-6)
    [line] = [text for text in caplog.messages if "restore" in text]
    assert words in line.partition("this run has")[2]


def test_a_schedule_in_the_place_of_a_callback_is_refused(tmp_path):
    fit(0.1, 1, tmp_path, callbacks=[keras.callbacks.LearningRateScheduler(lambda epoch: 0.05)])
    with pytest.raises(OptionsError, match="give it a number as its rate"):
        fit(cosine(4), 4, tmp_path)


def test_the_log_shows_a_schedule_that_has_ended(tmp_path, caplog):
    caplog.set_level("INFO", logger="nnlo")
    fit(cosine(2), 2, tmp_path)
    fit(cosine(2), 3, tmp_path)
    assert "epoch 2, step 2, learning rate 0 (saved: 0.05)" in caplog.text


def halve_late():
    return [keras.callbacks.LearningRateScheduler(lambda epoch, rate: rate / 2 if epoch >= 2 else rate)]


@pytest.mark.sampled(2)
@pytest.mark.parametrize(("saved", "used"), [(1, 4), (3, 3), (3, 4), (4, 3)])
@pytest.mark.parametrize(("rate", "make_callbacks"), [(0.1, halve_late), (cosine(5), list)])
def test_a_used_model_goes_on_at_the_rate_of_the_checkpoint(rate, make_callbacks, saved, used, tmp_path):
    fit(rate, saved, tmp_path, callbacks=make_callbacks())
    model = build(rate)
    model.fit(X, Y, batch_size=8, epochs=used, callbacks=make_callbacks(), verbose=0)
    options = {"checkpoint": tmp_path, "restore": "auto", "verbose": False, "callbacks": make_callbacks()}
    history = nnlo.fit(model, (X, Y), batch=8, epochs=5, **options)
    expected = build(rate)
    expected.fit(X, Y, batch_size=8, epochs=5, callbacks=make_callbacks(), verbose=0)
    for got, wanted in zip(model.get_weights(), expected.get_weights(), strict=True):
        np.testing.assert_allclose(got, wanted, atol=2e-6)
    assert history["epochs"][-1]["lr"] == pytest.approx(float(rate(4)) if callable(rate) else 0.0125)


@pytest.mark.parametrize("make_callbacks", [list, lambda: [keras.callbacks.ReduceLROnPlateau("loss")]])
def test_a_rate_that_is_set_between_two_fits_holds(make_callbacks, tmp_path):
    model = fit(0.1, 2, tmp_path, callbacks=make_callbacks())
    model.optimizer.learning_rate = 0.02
    options = {"checkpoint": tmp_path, "restore": "auto", "verbose": False, "callbacks": make_callbacks()}
    history = nnlo.fit(model, (X, Y), batch=8, epochs=3, **options)
    assert [entry["lr"] for entry in history["epochs"]] == pytest.approx([0.1, 0.1, 0.02])
