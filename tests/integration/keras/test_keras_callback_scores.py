"""`nnlo.evaluate` and `nnlo.predict` take the `self.model` of a Keras callback for the compiled model."""

import numpy as np
import pytest

pytest.importorskip("keras")

import nnlo
from tests.support.keras_models import keras
from tests.support.loops import dataset, warnings_of_nnlo

pytestmark = pytest.mark.slow

X, Y, _ = (tensor.numpy() for tensor in dataset().tensors)


def fit(hook, look, **options):
    keras.utils.set_random_seed(0)
    layers = [keras.layers.BatchNormalization(), keras.layers.Dropout(0.5), keras.layers.Dense(3, "softmax")]
    model = keras.Sequential([keras.Input((6,)), *layers])
    model.compile(keras.optimizers.Adam(0.1), "sparse_categorical_crossentropy", metrics=["accuracy"])
    callback = type("Look", (keras.callbacks.Callback,), {hook: lambda self, *_: look(self.model)})()
    with warnings_of_nnlo() as texts:
        nnlo.fit(model, (X, Y), batch=15, epochs=2, callbacks=[callback], verbose=False, **options)
    return model, sum("older weights" in text for text in texts)


@pytest.mark.parametrize("split_batches", [True, False])
def test_the_scores_are_those_of_keras(split_batches):
    seen = {}

    def look(model):
        seen.update(nnlo.evaluate(model, (X, Y)), outputs=nnlo.predict(model, X))

    model, warnings = fit("on_epoch_end", look, split_batches=split_batches)
    assert [seen["loss"], seen["accuracy"]] == pytest.approx(model.evaluate(X, Y, verbose=0), rel=1e-5)
    np.testing.assert_allclose(seen["outputs"], model.predict(X, verbose=0), rtol=1e-5)
    assert warnings == 0


def test_a_batch_hook_is_warned_and_changes_nothing():
    expected, _ = fit("on_train_batch_end", lambda model: None)
    model, warnings = fit("on_train_batch_end", lambda model: nnlo.evaluate(model, (X, Y)))
    np.testing.assert_equal(model.get_weights(), expected.get_weights())
    assert model.history.history == expected.history.history
    assert warnings == 1
