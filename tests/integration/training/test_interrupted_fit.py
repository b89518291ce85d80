"""After Ctrl-C without a checkpoint, `fit` says which of the script's objects have not kept their progress."""

import pytest
import torch

import nnlo
from nnlo.comm.virtual.world import VirtualWorld


class Interrupt(nnlo.Callback):
    def on_epoch_end(self, epoch, logs):
        raise KeyboardInterrupt


def interrupt(model, caplog, **options):
    """The messages about the interrupt."""
    data = torch.randn(40, 4), torch.randint(2, (40,))
    with pytest.raises(KeyboardInterrupt):
        nnlo.fit(model, data, epochs=3, batch=10, split_batches=True, callbacks=[Interrupt()], **options)
    return [text for text in caplog.messages if text.startswith("interrupted")]


@pytest.mark.parametrize("ranks", [None, 3])
def test_one_message_names_both_objects_and_the_remedy(caplog, ranks):
    model = torch.nn.Linear(4, 2)
    optimizer = torch.optim.Adam(model.parameters())
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    comm = VirtualWorld(ranks) if ranks else None
    (message,) = interrupt(model, caplog, optimizer=optimizer, scheduler=scheduler, comm=comm)
    assert "the optimizer and the scheduler have not kept" in message
    assert "checkpoint" in message
    assert not optimizer.state
    assert scheduler.last_epoch == 0


def test_only_objects_of_the_script_are_named(caplog, tmp_path):
    model = torch.nn.Linear(4, 2)
    optimizer = torch.optim.Adam(model.parameters())
    assert not interrupt(model, caplog, optimizer="adam")
    assert not interrupt(model, caplog, optimizer=optimizer, checkpoint=tmp_path)
    (message,) = interrupt(model, caplog, optimizer=optimizer)
    assert "scheduler" not in message


@pytest.mark.slow
def test_the_compiled_optimizer_of_keras_is_named_if_it_was_used(caplog):
    nnlo.adapter.select_backend()
    keras = pytest.importorskip("keras")
    model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(2, "softmax")])
    model.compile("adam", "sparse_categorical_crossentropy")
    assert not interrupt(model, caplog, optimizer="sgd")
    (message,) = interrupt(model, caplog)
    assert "the optimizer has not kept" in message
    assert model.optimizer.iterations.numpy() == 0
