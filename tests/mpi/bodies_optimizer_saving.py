"""By default, the callbacks of rank 0 get the optimizer's state from the first worker over MPI."""

from __future__ import annotations

import threading

import pytest
import torch

import nnlo
from nnlo.roles.optimizer_state import OptimizerStateSender
from tests.mpi.bodies import bodies_test
from tests.support.optimizer_saving import HOOKS, OPTIMIZERS, X, Y, check_hook, check_watcher, make_model
from tests.support.rank_files import shared_folder

test = bodies_test(ranks=(4,), seconds=120, others=())


def body_hooks_get_the_state_of_a_plain_loop(comm):
    layouts = [{}, {"share_validation": True, "val_batch": 4}, {"transport": "mpi"}, {}]
    for hook, given, layout in zip(HOOKS, OPTIMIZERS.values(), layouts, strict=True):
        check_hook(hook, given, comm.rank == 0, comm=comm, **layout)


def body_a_callback_that_only_watches_gets_the_state(comm):
    check_watcher(comm.rank == 0, comm=comm)


def body_a_state_of_many_chunks_arrives_beside_checkpoints(comm):
    saved = []

    class Saver(nnlo.Callback):
        def on_epoch_end(self, epoch, logs):
            saved.append(self.manager.optimizer.state_dict()["state"])

    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(4, 50_000), torch.nn.Linear(50_000, 2))
    optimizer = torch.optim.Adam(model.parameters(), lr=1e-5)
    with shared_folder(comm) as folder:
        options = {"batch": 5, "epochs": 2, "checkpoint": folder, "verbose": False, "comm": comm}
        nnlo.fit(model, (X, Y), loss="mse", optimizer=optimizer, callbacks=[Saver()], **options)
    if comm.rank == 0:
        assert [int(state[0]["step"]) for state in saved] == [3, 6]
        torch.testing.assert_close(saved[-1], optimizer.state_dict()["state"], rtol=0, atol=0)


def body_the_state_travels_only_if_a_hook_reads_it(comm):
    class Idle(nnlo.Callback):
        def on_epoch_end(self, epoch, logs):
            reader = threading.Thread(target=self.manager.optimizer.state_dict)  # which must not use MPI
            reader.start()
            reader.join()

    with pytest.MonkeyPatch.context() as patch:
        patch.delattr(OptimizerStateSender, "answer")
        options = {"loss": "mse", "epochs": 2, "verbose": False, "comm": comm}
        history = nnlo.fit(make_model(), (X, Y), (X, Y), callbacks=[Idle()], **options)
    assert history["outcome"] == "done"


def body_model_checkpoint_saves_the_variables_of_keras(comm):
    keras = pytest.importorskip("keras")

    def build():
        model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(2, kernel_initializer="ones")])
        model.compile(keras.optimizers.Adam(0.01), "mse")
        return model

    def list_values(model):
        return [variable.value for variable in model.optimizer.variables]

    data = (X.numpy(), Y.numpy())
    with shared_folder(comm) as folder:
        last = keras.callbacks.LambdaCallback(on_train_end=lambda logs: last.model.save(f"{folder}/last.keras"))
        callbacks = [keras.callbacks.ModelCheckpoint(f"{folder}/{{epoch}}.keras"), last]
        nnlo.fit(build(), data, batch=len(X), epochs=2, callbacks=callbacks, verbose=False, comm=comm)
        if comm.rank == 0:
            plain = build()
            for names in (["1"], ["2", "last"]):
                plain.train_on_batch(*data)
                for name in names:
                    saved = keras.saving.load_model(f"{folder}/{name}.keras")
                    torch.testing.assert_close(list_values(saved), list_values(plain))
