"""In `fit`, micro-batches are rows of the whole collation if the loss gets the whole batch, and else collated apart."""

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader

import nnlo
from nnlo.comm.virtual import VirtualWorld
from nnlo.data.datasets.whole_collation import WholeCollation
from nnlo.data.sources import as_data
from tests.support import loops, micro_collations
from tests.support.jobs import Built
from tests.support.micro_collations import EXACT, FAILING_LATE, NEEDING_WHOLE, load
from tests.support.micro_data import BATCH, Damaged, build_model, drop_damaged
from tests.support.split_cases import assert_same_weights

TRAINING = {"optimizer": loops.momentum_sgd, "scheduler": loops.halving, "epochs": 2, "verbose": False}


def train_plainly(loader, step):
    def loss(model, batch):
        result = step(model, batch)
        return result["loss"] if isinstance(result, dict) else result

    return loops.train(loops.Alone(), build_model(), loader, loss=loss)


def fit(loader, val_loader=None, **options):
    model = build_model()
    history = nnlo.fit(model, loader, val_loader, **TRAINING | {"micro_batch": 3} | options)
    return model, history


@pytest.mark.sampled(7)
@pytest.mark.parametrize("options", [{}, {"split_batches": True}], ids=str)
@pytest.mark.parametrize("case", EXACT)
def test_the_weights_are_those_of_plain_torch(case, options):
    collate, step = EXACT[case]
    model, history = fit(load(collate), step=step, **options)
    assert_same_weights(model.state_dict(), train_plainly(load(collate), step))
    assert not history.get("warnings")


@pytest.mark.parametrize("processes", [0, 1])
def test_a_loss_of_the_user_gets_padded_outputs_in_training_and_validation(processes):
    loader = load(micro_collations.pad, num_workers=processes)
    val_loader = DataLoader(micro_collations.SEQUENCES[:BATCH], BATCH, collate_fn=micro_collations.pad)
    model, history = fit(loader, val_loader, loss=micro_collations.token_loss)
    assert_same_weights(model.state_dict(), train_plainly(loader, micro_collations.gathered_tokens))
    expected = micro_collations.gathered_tokens(model, next(iter(val_loader))).item()
    assert history["validations"][-1]["val_loss"] == pytest.approx(expected, rel=1e-6)


@pytest.mark.parametrize("is_mean", [False, True])
def test_an_evaluation_alone_takes_padded_outputs(is_mean):
    class PerToken(nn.Linear):
        def forward(self, x):
            return super().forward(x).transpose(1, 2)

    model = PerToken(6, 3, dtype=torch.float64)
    loader = DataLoader(micro_collations.SEQUENCES[:BATCH], BATCH, collate_fn=micro_collations.pad)
    x, y = next(iter(loader))
    algo = nnlo.Algo("sgd", loss=nn.CrossEntropyLoss() if is_mean else lambda output, y: F.cross_entropy(output, y))
    options = {"output": None, "micro_batch": 3, "val_data": as_data(loader)}
    manager = nnlo.MPIManager(VirtualWorld(2), as_data(loader), algo, Built(lambda: model), 1, [], None, **options)
    assert manager.evaluate()["val_loss"] == pytest.approx(F.cross_entropy(model(x), y).item(), rel=1e-6)


def test_a_validation_may_count_on_its_longest_sample():
    loader = load(micro_collations.pad_sorted)
    val_loader = DataLoader(micro_collations.SEQUENCES[:BATCH], BATCH, collate_fn=micro_collations.pad_sorted)
    model, history = fit(loader, val_loader, step=micro_collations.pooled_and_gathered)
    expected = micro_collations.pooled_mean(model, next(iter(val_loader))).item()
    assert history["validations"][-1]["val_loss"] == pytest.approx(expected, rel=1e-6)


@pytest.mark.parametrize("options", [{}, {"micro_batch": 4}, {"micro_batch": 1, "gather_loss": False}], ids=str)
def test_a_model_may_pool_by_indices_that_are_numbered_within_the_batch(options):
    class Pooling(nn.Embedding):
        def forward(self, tokens, owners):
            sums = torch.zeros(int(owners.max()) + 1, 3, dtype=torch.float64)
            return sums.index_add(0, owners.flatten(), super().forward(tokens).flatten(0, 1))

    def collate(samples):
        tokens = torch.stack(samples)
        return (tokens, torch.arange(len(samples))[:, None].expand_as(tokens).clone()), tokens[:, 0] % 3

    def loss(output, labels):
        return F.cross_entropy(output, labels)

    torch.manual_seed(0)
    loader = DataLoader(list(torch.randint(9, (12, 5))), 12, collate_fn=collate)
    model = Pooling(9, 3, dtype=torch.float64)
    x, y = next(iter(loader))
    expected = model.weight - 0.1 * torch.autograd.grad(loss(model(*x), y), model.weight)[0]
    options = {"micro_batch": 2, "split_batches": True, "comm": VirtualWorld(3), "verbose": False} | options
    history = nnlo.fit(model, loader, loader, loss=loss, optimizer="sgd", lr=0.1, epochs=1, **options)
    assert_same_weights(model.weight.detach(), expected.detach())
    assert history["validations"][-1]["val_loss"] == pytest.approx(loss(model(*x), y).item())


@pytest.mark.sampled(2)
@pytest.mark.parametrize(("workers", "micro_batch"), [(3, 2), (3, 4), (5, 2)])
@pytest.mark.parametrize("case", FAILING_LATE)
def test_all_workers_begin_again_if_a_step_fails_after_a_gather(case, workers, micro_batch):
    collate, step = EXACT[case]
    options = {"comm": VirtualWorld(1 + workers), "split_batches": True, "micro_batch": micro_batch}
    model, _ = fit(load(collate), step=step, **options)
    assert_same_weights(model.state_dict(), train_plainly(load(collate), step))


@pytest.mark.parametrize("workers", [1, 3])
def test_a_step_that_fails_in_both_forms_raises_its_first_error_with_the_cure(workers):
    def step(model, batch):
        output, y = nnlo.gather((model(batch[0]).flatten(0, 1), batch[1].flatten()))
        if not torch.equal(model.state_dict()[name], first):
            raise KeyError("a bug")
        return F.cross_entropy(output, y)

    name, first = next(iter(build_model().state_dict().items()))
    with pytest.raises(Exception, match=r"(?s)a bug.*with micro_batch.*total_length"):
        fit(load(micro_collations.pad), step=step, comm=VirtualWorld(1 + workers), split_batches=True, micro_batch=1)


def test_a_count_is_that_of_the_micro_batch():
    model, history = fit(load(micro_collations.count), step=micro_collations.metered_sum)
    assert_same_weights(model.state_dict(), train_plainly(load(micro_collations.count), micro_collations.metered_sum))
    assert not history.get("warnings")


def test_a_resumed_run_cuts_its_batches_alike(tmp_path):
    options = {"step": micro_collations.contrast, "split_batches": True}
    fit(load(micro_collations.number), checkpoint=tmp_path, epochs=1, **options)
    model, _ = fit(load(micro_collations.number), restore=tmp_path, **options)
    assert_same_weights(model.state_dict(), train_plainly(load(micro_collations.number), micro_collations.contrast))


def test_a_mean_gets_indices_that_refer_to_its_micro_batch():
    model, _ = fit(load(micro_collations.number), step=micro_collations.by_numbers)
    assert_same_weights(model.state_dict(), train_plainly(load(micro_collations.number), micro_collations.by_numbers))


def test_a_gathered_loss_goes_on_if_a_worker_has_lost_all_its_samples():
    def step(model, batch):
        return F.cross_entropy(*nnlo.gather((model(batch["x"]), batch["y"])))

    loader = DataLoader(Damaged(), BATCH, collate_fn=drop_damaged)
    model, _ = fit(loader, step=step, comm=VirtualWorld(4), split_batches=True, micro_batch=2)
    assert_same_weights(model.state_dict(), train_plainly(loader, step))


@pytest.mark.parametrize("case", NEEDING_WHOLE)
def test_a_whole_collation_gives_the_weights_of_plain_torch(case):
    collate, step = NEEDING_WHOLE[case]
    model, history = fit(load(collate), step=step, collate_whole=True)
    assert_same_weights(model.state_dict(), train_plainly(load(collate), step))
    assert not history.get("warnings")


def test_an_error_of_the_collate_fn_is_not_hidden():
    def collate(samples):
        if any(x is micro_collations.PAIRS[BATCH + 1][0] for x, _ in samples) or len(samples) == 1:
            raise KeyError("a damaged sample")
        return micro_collations.centre(samples)

    with pytest.raises(Exception, match="a damaged sample"):
        fit(load(collate), step=micro_collations.classify, micro_batch=1)


class Closed:
    def __init__(self, samples):
        self.samples = samples


WITHOUT_ROWS = {
    "time first": lambda lengths: pad_sequence([torch.ones(length) for length in lengths]),
    "a table": lambda lengths: torch.ones(sum(length % 3 for length in lengths), 4),
    "an object": lambda lengths: (torch.tensor(lengths), Closed(lengths)),
    "a sparse tensor": lambda lengths: torch.tensor(lengths).to_sparse(),
}


@pytest.mark.parametrize("form", WITHOUT_ROWS)
def test_a_batch_that_only_seems_to_have_rows_is_not_cut(form):
    collate = WITHOUT_ROWS[form]
    lengths = [4, 2, 3, 1]
    batches = [collate(lengths[:2]), collate(lengths[2:])]
    assert not WholeCollation(collate(lengths), batches, [slice(0, 2), slice(2, 4)]).has_rows
