"""With split batches, all ranks share the validation, and the results are those of rank 0 alone."""

import pytest
import torch

import nnlo
from tests.mpi.bodies import bodies_test
from tests.support.collective_validation import CASES, TRAIN, VAL, Net, compare, compare_searches, fit, step
from tests.support.rank_files import shared_folder

test = bodies_test(ranks=(3,), seconds=120, sampled=True)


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
    result = nnlo.search(build, {"fails": [True, False]}, TRAIN, VAL, comm=comm, **options)
    assert result.best_params == {"fails": False}
    assert torch.is_grad_enabled()


def body_a_step_is_shared_only_when_asked(comm):
    printed = compare(comm, (180, 0, 0), step=step)
    assert "on 1 of 3 ranks, since a step may collect its results" in printed
    assert "share_validation=True" in printed


def body_too_few_batches_name_val_batch(comm):
    printed = compare(comm, (90, 90, 0), val_batch=45)
    assert "on 2 of 3 ranks, since it has only 2 batches: give a smaller --val-batch" in printed


def body_a_state_wastes_the_other_ranks_work_only_once_and_leaves_no_trace(comm):
    class Remembering(Net):
        def forward(self, x):
            if not self.training:
                self.gain *= 0.99
            return super().forward(x)

    assert "the model keeps a state" in compare(comm, (180, 30, 30), build=Remembering)
    history = nnlo.fit(Remembering(), TRAIN, VAL, split_batches=True, batch=12, share_validation=True, comm=comm)
    assert "rank 0 validates alone, since the model keeps a state" in str(history["warnings"])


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
