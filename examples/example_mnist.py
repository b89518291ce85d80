"""A Keras model for handwritten digits.

    mpirun -np 3 TrainingDriver --model examples/example_mnist.py

Without --train-data it trains on MNIST if GetData has prepared it, else on scikit-learn's digits.
Add --restore-best-weights --test-data FILES to end with a test score.
"""

import keras
from keras import layers


def get_model(filters=16, kernel_size=3, pool_size=2, dense=64, dropout=0.25):
    """Images (N, 28, 28, 1) to probabilities (N, 10). Set its parameters with --model-params filters=32,dense=128."""
    return keras.Sequential(
        [
            keras.Input((28, 28, 1)),
            layers.Conv2D(int(filters), int(kernel_size), activation="relu"),
            layers.MaxPooling2D(int(pool_size)),
            layers.Dropout(float(dropout)),
            layers.Flatten(),
            layers.Dense(int(dense), activation="relu"),
            layers.Dropout(float(dropout)),
            layers.Dense(10, activation="softmax"),
        ]
    )


def parameter_range():
    """The range in which a search tries each parameter."""
    from skopt.space import Integer, Real

    return [
        Integer(4, 32, name="filters"),
        Integer(2, 5, name="kernel_size"),
        Integer(2, 4, name="pool_size"),
        Integer(16, 128, name="dense"),
        Real(0.0, 0.6, name="dropout"),
    ]


get_model.defaults = {"optimizer": "adam", "lr": 1e-3, "loss": "categorical_crossentropy"}
get_model.parameter_range = parameter_range
get_model.data_sets = "mnist", "digits"  # without --train-data, the first one that is available
