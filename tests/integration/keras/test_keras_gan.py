"""A Keras GAN trains with torch's optimizers over the `parameters()` of its parts."""

import pytest
import torch
import torch.nn.functional as F

import nnlo
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import OptionsError

keras = pytest.importorskip("keras")
pytestmark = pytest.mark.slow

REAL = torch.randn(24, 2, generator=torch.Generator().manual_seed(0))


class Gan(keras.Model):
    def __init__(self, dropout=0.0):
        super().__init__()
        keras.utils.set_random_seed(0)
        layers = keras.layers
        self.generator = keras.Sequential([keras.Input((2,)), layers.Dense(3, "tanh"), layers.BatchNormalization()])
        self.generator.add(layers.Dense(2))
        self.critic = keras.Sequential([keras.Input((2,)), layers.Dense(4, "tanh"), layers.Dropout(dropout, seed=1)])
        self.critic.add(layers.Dense(1))


def of_parameters(model):
    return [torch.optim.SGD(part.parameters(), 0.1, momentum=0.9) for part in (model.critic, model.generator)]


def of_values(model):
    parts = (model.critic, model.generator)
    return [torch.optim.SGD([weight.value for weight in part.trainable_weights], 0.1, momentum=0.9) for part in parts]


def descend(optimizer, loss):
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    return loss


def make_step(drops):
    def step(model, real, optimizers):
        def judge(points):
            return model.critic(points, training=drops)

        fake = model.generator(real.sin(), training=True)
        descend(optimizers[0], F.softplus(-judge(real)).mean() + F.softplus(judge(fake.detach())).mean())
        return descend(optimizers[1], F.softplus(-judge(fake)).mean())

    return step


def train(model, optimizer, drops=False, **options):
    step = make_step(drops)
    nnlo.fit(model, REAL, step=step, optimizer=optimizer, epochs=2, shuffle=False, seed=0, verbose=False, **options)
    return model.get_weights()


@pytest.mark.parametrize("gives_objects", [False, True])
def test_the_weights_are_those_of_a_plain_loop(gives_objects):
    """The dropout is off, since nnlo draws other masks than Keras; its seed is among the parameters all the same."""
    plain = Gan(0.5)
    optimizers = of_parameters(plain)
    for real in REAL.split(12) * 2:
        make_step(drops=False)(plain, real, optimizers)
    model = Gan(0.5)
    weights = train(model, of_parameters(model) if gives_objects else of_parameters, batch=12)
    torch.testing.assert_close(weights, plain.get_weights())


def test_simulated_ranks_train_their_own_copies_with_dropout():
    found, expected = (
        train(Gan(0.5), function, drops=True, batch=4, mode="local", comm=VirtualWorld(3))
        for function in (of_parameters, of_values)
    )
    torch.testing.assert_close(found, expected, rtol=0, atol=0)
    assert all((new != old).any() for new, old in zip(found, Gan().get_weights(), strict=True))


@pytest.mark.parametrize("is_function", [False, True])
def test_optimizers_of_keras_are_refused_with_the_line_to_write(is_function):
    optimizers = [keras.optimizers.Adam(), keras.optimizers.Adam()]
    with pytest.raises(OptionsError, match=r"Keras' Adam.* write torch.optim.Adam\(part.parameters\(\)\)"):
        train(Gan(), (lambda model: optimizers) if is_function else optimizers)


def test_an_optimizer_for_a_frozen_or_a_foreign_part_is_refused():
    model = Gan()
    model.critic.trainable = False
    with pytest.raises(OptionsError, match="has no trainable weight"):
        train(model, of_parameters(model))
    other = Gan()
    with pytest.raises(OptionsError, match="not a parameter of the model"):
        train(Gan(), lambda model: of_parameters(other))


def test_the_default_optimizer_of_compile_gets_no_warning(caplog):
    model = Gan()
    model.compile()
    train(model, of_parameters, batch=12)
    assert "compile()" not in caplog.text
