"""With `share_validation`, all ranks share the validation, and the results are those of rank 0 alone."""

from types import SimpleNamespace

import h5py
import numpy as np
import pytest
import torch

import nnlo
from tests.mpi.bodies import bodies_test
from tests.support.collective_validation import CASES, TRAIN, VAL, Net, compare, compare_searches, fit
from tests.support.rank_files import shared_folder
from tests.support.scored import Size

test = bodies_test(ranks=(3,), seconds=120, sampled=True)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("case", CASES)
def body_each_rank_validates_a_third(comm, case):
    assert "validation ran on 3 of 3 ranks\n" in compare(comm, **CASES[case])


def body_the_ranks_of_a_trial_share(comm):
    compare_searches(comm)


def body_a_search_goes_on_after_a_trial_whose_validation_fails(comm):
    def build(fails):
        def check(module, inputs):
            assert module.training or not (fails and nnlo.get_worker_info().step)

        model = Net()
        model.register_forward_pre_hook(check)
        return model

    options = {"split_batches": True, "batch": 12, "epochs": 1, "hyper_opt": "grid", "block_size": 2}
    result = nnlo.search(build, {"fails": [True, False]}, TRAIN, VAL, share_validation=True, comm=comm, **options)
    assert result.best_params == {"fails": False}
    assert torch.is_grad_enabled()


def body_by_default_a_hook_on_rank_0_collects_all_batches(comm):
    inputs = []

    def collect(module, arguments):
        if not module.training and nnlo.get_worker_info().step:
            inputs.append(arguments[0].clone())

    model = Net()
    model.register_forward_pre_hook(collect)
    *_, printed = fit(comm, build=lambda: model, epochs=1, share_validation=None)
    if comm.rank == 0:
        torch.testing.assert_close(torch.cat(inputs), VAL[0])
    assert "on 1 of 3 ranks, since that is the default" in printed
    assert "share_validation=True" in printed


@pytest.mark.sampled(2)
@pytest.mark.parametrize("shares", [None, True])
@pytest.mark.parametrize(
    ("val_batch", "expected", "shared_rows"),
    [(None, 12, [264, 252, 252]), (64, 64, [256] * 3)],
    ids=["batch", "val_batch"],
)
def body_a_metric_gets_batches_of_a_file_in_the_given_size(comm, shares, val_batch, expected, shared_rows):
    with shared_folder(comm) as folder:
        path = f"{folder}/val.h5"
        if comm.rank == 0:
            with h5py.File(path, "w") as file:
                file.update(features=TRAIN[0].repeat(32, 1), labels=TRAIN[1].repeat(32))
        comm.barrier()
        options = {"metrics": [Size], "val_batch": val_batch, "share_validation": shares}
        _, (scores,), rows, _ = fit(comm, val_data=path, epochs=1, **options)
    assert scores["val_size"] == expected
    assert rows == (shared_rows if shares else [768, 0, 0])


def body_too_few_batches_name_val_batch(comm):
    printed = compare(comm, (90, 90, 0), val_batch=45)
    assert "on 2 of 3 ranks, since it has only 2 batches: give a smaller `val_batch`\n" in printed


def body_a_short_validation_gets_no_advice(comm):
    *_, by_default = fit(comm, is_long=False, share_validation=None)
    assert "%; validation ran on 1 of 3 ranks\n" in by_default
    *_, with_few_batches = fit(comm, is_long=False, val_batch=45)
    assert "%; validation ran on 2 of 3 ranks\n" in with_few_batches
    *_, with_a_server = fit(comm, is_long=False, share_validation=None, split_batches=False, val_batch=45)
    assert "%; validation ran on 1 of 3 ranks\n" in with_a_server


def body_a_state_wastes_the_other_ranks_work_only_once_and_leaves_no_trace(comm):
    class Remembering(Net):
        def forward(self, x):
            if not self.training:
                self.gain *= 0.99
            return super().forward(x)

    assert "the model keeps a state" in compare(comm, (180, 30, 30), build=Remembering)
    history = nnlo.fit(Remembering(), TRAIN, VAL, split_batches=True, batch=12, share_validation=True, comm=comm)
    assert "rank 0 validates alone, since the model keeps a state" in str(history["warnings"])


def body_a_state_within_a_plain_object_leaves_no_trace(comm):
    class Centering(Net):
        def __init__(self):
            super().__init__()
            self.running = SimpleNamespace(mean=0.0)

        def forward(self, x):
            self.running.mean = 0.8 * self.running.mean + 0.2 * x.mean().item()
            return super().forward(x - self.running.mean)

    assert "the model keeps a state" in compare(comm, (180, 30, 30), build=Centering)


def body_a_count_in_an_array_is_a_state(comm):
    class Counting(Net):
        def __init__(self):
            super().__init__()
            self.counts = np.zeros(1)

        def forward(self, x):
            if not self.training:
                self.counts += len(x)
            return super().forward(x)

    assert "the model keeps a state" in compare(comm, (180, 30, 30), build=Counting)


def body_a_model_may_store_a_tensor_of_vmap(comm):
    class Mapping(Net):
        def keep(self, row):
            self.row = 2 * row
            return self.row

        def forward(self, x):
            return super().forward(torch.vmap(self.keep)(x))

    assert "the model keeps a state" in compare(comm, (180, 30, 30), build=Mapping)


def body_a_loss_with_a_state_stays_on_rank_0(comm):
    class Centered(torch.nn.Module):
        center = 0.0

        def forward(self, output, labels):
            self.center = 0.5 * self.center + output.mean().item()
            return torch.nn.functional.cross_entropy(output, labels) + self.center

    _, scores, _, printed = fit(comm, loss=Centered())
    assert scores == fit(comm, loss=Centered(), share_validation=False)[1]
    assert "the loss keeps a state" in printed


def body_a_step_evaluates_one_lazy_model_on_all_ranks(comm):
    def score(model, batch):
        return torch.nn.functional.cross_entropy(model(batch[0]), batch[1])

    torch.manual_seed(0)
    model = torch.nn.LazyLinear(2)
    scores = nnlo.evaluate(model, VAL, step=score, batch=10, comm=comm)
    assert scores["loss"] == pytest.approx(score(model, VAL).item())


def body_a_batch_that_fails_on_another_rank_is_scored_on_rank_0(comm):
    class Failing(Net):
        def forward(self, x):
            assert self.training or comm.rank != 2 or not nnlo.get_worker_info().step, "out of memory"
            return super().forward(x)

    assert "out of memory" in compare(comm, (180, 30, 0), build=Failing)


def body_a_callback_that_changes_the_validation_data_keeps_them_on_rank_0(comm):
    class Scaled(torch.utils.data.TensorDataset):
        factor = 1

        def __getitem__(self, row):
            x, y = super().__getitem__(row)
            return self.factor * x, y

    class Resizing(nnlo.Callback):
        def on_epoch_end(self, epoch, logs):
            data.factor = 5

        def on_train_end(self, logs):
            data.factor = 1

    data = Scaled(*VAL)
    assert "a callback has set" in compare(comm, (120, 30, 30), val_data=data, callbacks=[Resizing()])


def body_a_resumed_run_is_exact(comm):
    weights, scores, _, _ = fit(comm, ema=0.8, validate_every=1)
    with shared_folder(comm) as folder:
        for epochs in (1, 2):
            resumed = fit(comm, ema=0.8, validate_every=1, epochs=epochs, checkpoint=folder, restore="auto")
    torch.testing.assert_close(resumed[0], weights, rtol=0, atol=0)
    assert resumed[1:3] == (scores, [60, 60, 60])


def body_a_mode_that_cannot_share_says_so(comm):
    history = nnlo.fit(Net(), TRAIN, VAL, mode="easgd", batch=6, epochs=1, share_validation=True, comm=comm)
    assert "rank 0 validates alone, since this mode cannot share" in str(history["warnings"])
