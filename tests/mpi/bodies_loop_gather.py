"""Custom loops whose code sees the whole batch, on 3 ranks, against the unchanged script."""

import dataclasses
from unittest import mock

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from nnlo.errors import DataError, OptionsError, TrainingError
from nnlo.loop.roles.step_rendezvous import StepRendezvous
from tests.mpi.bodies import bodies_test
from tests.support import loops, sharded
from tests.support.loops import Alone, running

test = bodies_test(ranks=(3,), seconds=60, others=())

#: A global batch of 8 leaves a last batch of 3, of which two of the three workers get a padding batch.
SAMPLES = 27


def batches(size=8, samples=SAMPLES):
    x, y, rows = loops.dataset(samples).tensors
    return DataLoader(TensorDataset(x.double(), y, rows), size)


def network(*layers):
    return loops.network(*layers).double()


def assert_exact(found, expected):
    torch.testing.assert_close(found, expected, atol=1e-9, rtol=1e-9)


def dice(output, y):
    scores = output.softmax(1)
    truth = F.one_hot(y, 3)
    return 1 - ((2 * (scores * truth).sum(0) + 1) / ((scores + truth).sum(0) + 1)).mean()


def one_ahead(loader):
    iterator = iter(loader)
    held = next(iterator, None)
    while held is not None:
        batch, held = held, next(iterator, None)
        yield batch


def train_and_validate(run, gather, model, samples=SAMPLES, prepares_validation=True, ahead=0):
    """One function for both kinds of pass; returns the weights, and all that the script would print."""
    printed = []

    def run_pass(loader, trains):
        model.train(trains)
        for x, y, _ in one_ahead(loader) if ahead else loader:
            with torch.set_grad_enabled(trains):
                output, y = gather((model(x), y))
                loss = dice(output, y)
            if trains:
                optimizer.zero_grad()
                run.backward(loss)
                optimizer.step()
            printed.append([loss.item(), (output.argmax(1) == y).sum().item(), len(y)])

    model, optimizer = run.prepare(model, loops.momentum_sgd(model))
    loader = run.prepare(batches(samples=samples), ahead=ahead)
    val_loader = run.prepare(batches(samples=11), ahead=ahead) if prepares_validation else batches(samples=11)
    for _ in run.epochs(2):
        run_pass(loader, True)
        run_pass(val_loader, False)
    run_pass(val_loader, False)
    return model.state_dict(), printed


@pytest.mark.sampled(1)
@pytest.mark.parametrize("function", ["run.gather", "nnlo.gather"])
@pytest.mark.parametrize("case", ["usual", "unprepared validation", "one short batch", "prefetcher"])
def body_the_line_gives_every_worker_the_numbers_of_one_process(comm, function, case):
    options = {
        "unprepared validation": {"prepares_validation": False},
        "one short batch": {"samples": 3},
        "prefetcher": {"ahead": 1},
    }.get(case, {})
    expected = train_and_validate(Alone(), lambda value: value, network(nn.BatchNorm1d(8)), **options)
    with running(comm, split_batches=True) as run:
        gather = run.gather if function == "run.gather" else nnlo.gather
        weights, printed = train_and_validate(run, gather, network(nn.SyncBatchNorm(8)), **options)
        assert_exact(weights, expected[0])
        if function == "nnlo.gather":  # a plain all-gather also joins copies, and a worker's own padding rows
            assert_exact(printed, expected[1])
        recorded = [entry["loss"] for entry in run.finish()["epochs"]]
    first_epoch = expected[1][: len(batches(samples=options.get("samples", SAMPLES)))]
    mean = sum(loss * size for loss, _, size in first_epoch) / sum(size for _, _, size in first_epoch)
    assert recorded[0] == pytest.approx(mean, rel=1e-6)


@pytest.mark.parametrize("splits", [False, True])
def body_an_evaluation_may_fetch_all_batches_before_its_first_call(comm, splits):
    with running(comm, split_batches=splits) as run:
        for samples in (2, 5, 7, 14):
            loader = run.prepare(DataLoader(torch.arange(samples), 6 if splits else 2), train=False, ahead=1)
            assert torch.cat([run.gather(rows) for rows in one_ahead(loader)]).tolist() == list(range(samples))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("together", [False, True])
def body_own_rows_against_all_find_their_place_on_a_padding_worker(comm, together):
    def script(run):
        def loss(model, batch):
            queries, keys = model(batch[0]), model(batch[0].flip(1))
            all_keys = run.gather((queries, keys))[1] if together else run.gather(keys)
            start = run.gather(torch.tensor([len(keys)]))[: run.worker].sum()
            return F.cross_entropy(queries @ all_keys.T, start + torch.arange(len(keys)))

        return [loops.train(run, network(), batches(), loss=loss)]

    with running(comm, split_batches=True) as run:
        assert_exact(script(run), script(Alone()))


class Centred(nn.Module):
    """Subtracts the mean of the global batch."""

    def forward(self, x):
        return x - nnlo.gather(x).mean(0)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("compiles", [False, True])
def body_a_forward_pass_may_gather(comm, compiles):
    def script(run):
        model = network(Centred())
        forward = torch.compile(model, backend="eager") if compiles else model
        whole = batches().dataset.tensors[0]
        outputs = []

        def validate(_):
            model.eval()
            with torch.no_grad():
                outputs.extend([model(whole)] if run.worker == 0 else [])
            model.train()

        def loss(_, batch):
            return dice(*nnlo.gather((forward(batch[0]), batch[1])))

        state = loops.train(run, model, batches(samples=24), loss=loss, each_step=validate)
        assert nnlo.gather(whole) is whole
        return state, outputs

    state, outputs = script(Alone())
    with running(comm, split_batches=True) as run:
        assert_exact(script(run), (state, outputs if run.is_main else []))


@dataclasses.dataclass
class Outputs:
    scores: torch.Tensor
    extra: dict


def body_a_structure_takes_the_collectives_of_one_tensor(comm):
    def script(run, is_nested):
        model = nn.ModuleList([network(), network(), network().float()])

        def loss(model, batch):
            x, y, _ = batch
            if not is_nested:
                return run.gather(model[0](x)).square().mean()
            extra = {"unused": model[1](x), "narrow": model[2](x.float()), "none": None, "mask": [y > 0]}
            outputs, y = run.gather((Outputs(model[0](x), extra), y))
            assert outputs.extra["none"] is None and torch.equal(outputs.extra["mask"][0], y > 0)
            return dice(outputs.scores, y) + dice(outputs.extra["narrow"], y)

        state = loops.train(run, model, batches(), loss=loss)
        assert model[1][0].weight.grad is None
        return state

    def spy(owner, name):
        return mock.patch.object(owner, name, autospec=True, side_effect=getattr(owner, name))

    from nnlo.comm.mpi.transport import MpiTransport

    counts = []
    for is_nested in (False, True):
        with (
            spy(StepRendezvous, "meet") as meet,
            spy(MpiTransport, "all_reduce") as all_reduce,
            spy(MpiTransport, "all_gather_bytes") as all_gather,
            running(comm, split_batches=True) as run,
        ):
            loops.assert_close(script(run, is_nested), script(Alone(), is_nested))
        counts.append([meet.call_count, all_reduce.call_count, all_gather.call_count])
    assert counts[0] == counts[1]


def body_an_evaluation_that_shards_itself_is_joined(comm):
    with running(comm) as run:
        own = torch.tensor([0.5 + run.worker])
        assert run.gather((own, torch.ones(1)))[0].tolist() == [0.5, 1.5, 2.5]
        assert run.gather((torch.ones(1), torch.ones(1)))[0].tolist() == [1, 1, 1]
        assert run.gather(torch.tensor(0.5)).tolist() == [0.5] * 3
        assert run.gather(torch.ones(2, 4) if run.worker else torch.tensor([])).shape == (4, 4)


def body_parts_that_do_not_fit_are_named(comm):
    with running(comm) as run:
        with pytest.raises(DataError, match=r"\(n, 4\) and \(n, 5\).*pad them to one shape"):
            run.gather((torch.ones(2), torch.ones(2, 4 + run.worker)))
        with pytest.raises(TrainingError, match="1 tensors and another 3"):
            run.gather([torch.ones(2)] * (1 + run.worker))
        with pytest.raises(OptionsError, match="not a str"):
            run.gather((torch.ones(2), ["name"]))


def add_losses(run, model, every=1, whole_weights=nn.Module.state_dict):
    """Two means with different divisors; returns the weights, and the mean of the first epoch's losses."""
    is_plain = isinstance(run, Alone)
    add_up = (lambda value: value) if is_plain else run.sum
    model, optimizer, loader = run.prepare(model, loops.momentum_sgd(model), batches())
    total = 0.0
    for epoch in run.epochs(2):
        for index, (x, y, rows) in enumerate(loader):
            is_last = (index + 1) % every == 0
            with run.no_sync(not is_last):
                output = model(x)
                chosen = rows % 3 == 0
                loss = F.cross_entropy(output, y, reduction="sum") / add_up(len(y))
                loss = loss + output[chosen].square().sum() / add_up(chosen.sum())
                loss.backward() if is_plain else run.backward(loss, reduction="sum")
            total += loss.item() * len(y) * (epoch == 0)
            if is_last:
                optimizer.step()
                optimizer.zero_grad()
    return dict(whole_weights(model)), total / SAMPLES if is_plain else run.finish()["epochs"][0]["loss"]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("every", [1, 2])
@pytest.mark.parametrize("wrap", ["nothing", "buckets", "ddp", "fsdp"])
def body_summed_losses_are_added(comm, wrap, every):
    expected, expected_loss = add_losses(Alone(), network(), every)
    wrapper = {"ddp": nn.parallel.DistributedDataParallel, "fsdp": sharded.fully_shard}.get(wrap)
    options = {"bucket_mib": 1e-4} if wrap == "buckets" else {}
    with (sharded.running if wrapper else running)(comm, split_batches=True, **options) as run:
        state, loss = add_losses(run, wrapper(network()) if wrapper else network(), every, sharded.whole_weights)
    assert_exact(state, expected)
    assert loss == pytest.approx(expected_loss, rel=1e-6)


@pytest.mark.parametrize(("mode", "reduction"), [("local", "sum"), ("allreduce", "none")])
def body_other_reductions_are_refused(comm, mode, reduction):
    with running(comm, mode=mode) as run, pytest.raises(OptionsError, match="reduction"):
        run.backward(network()(torch.ones(6).double()).sum(), reduction=reduction)


def body_batch_norm_counts_a_part_without_labels(comm):
    def loss(model, batch):
        y = batch[1].masked_fill(batch[2] % 8 >= 3, -100)
        return F.cross_entropy(model(batch[0]), y), (y != -100).sum()

    expected = loops.train(Alone(), network(nn.BatchNorm1d(8)), batches(), loss=loss)
    with running(comm, split_batches=True) as run:
        assert_exact(loops.train(run, network(nn.SyncBatchNorm(8)), batches(), loss=loss), expected)


def body_no_statistics_of_a_layer_are_gathered(comm):
    from nnlo.comm.mpi.transport import MpiTransport

    model = nn.Sequential(nn.Linear(6, 512), nn.SyncBatchNorm(512), nn.Linear(512, 3)).double()
    with running(comm, split_batches=True) as run:
        model, optimizer, loader = run.prepare(model, loops.plain_sgd(model), batches())
        original = MpiTransport.all_gather_bytes
        with mock.patch.object(MpiTransport, "all_gather_bytes", autospec=True, side_effect=original) as all_gather:
            sizes = []
            for _ in run.epochs(2):
                for batch in loader:
                    all_gather.reset_mock()
                    loops.take_step(run, model, optimizer, batch)
                    sizes += [len(call.args[1]) for call in all_gather.call_args_list]
    assert 0 < max(sizes) < 512 * 8
