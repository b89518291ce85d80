"""How `run.accumulate` cuts what a loop gives it, and what it returns, against plain torch on the whole batch."""

import weakref
from functools import partial

import pytest
import torch
import torch.nn.functional as F
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, TensorDataset, default_collate

import nnlo
from nnlo.errors import OptionsError
from tests.mpi.bodies import bodies_test
from tests.support import loops, micro_collations, sharded
from tests.support.loops import Alone, running
from tests.support.micro_batches import SIZES, STEPS, Network, assert_exact, batches, make_optimizer
from tests.support.micro_collations import EXACT, FAILING_LATE, load
from tests.support.micro_data import Graphs, X, Y, build_model, graph_loss, join_graphs

test = bodies_test(ranks=(3,), seconds=90, others=())


def classify(model, batch):
    return F.cross_entropy(model(batch[0]), batch[1])


def train(run, loaders, convert, step=classify, model=None, **keywords):
    """Returns the weights, and what each step has returned. `convert` gets a batch of each loader."""
    model = model or Network()
    optimizer = make_optimizer(model)
    run.prepare(model, optimizer)
    loaders = [run.prepare(loader, train=True) for loader in loaders]
    results = []
    for _ in run.epochs(2):
        for fetched in zip(*loaders, strict=False):
            optimizer.zero_grad()
            batch = convert(*fetched)
            if isinstance(run, Alone):
                results.append(step(model, batch))
                (results[-1]["loss"] if isinstance(results[-1], dict) else results[-1]).backward()
            else:
                results.append(run.accumulate(lambda part: step(model, part), batch, **keywords))
            optimizer.step()
    return model.state_dict(), results


def compare(comm, make_loaders, convert, step=classify, micro_batch=2, **options):
    """Asserts that the weights are those of plain torch, and returns the warnings."""
    expected, _ = train(Alone(), make_loaders(), convert, step)
    SIZES.clear()
    with (
        loops.warnings_of_nnlo() as texts,
        running(comm, split_batches=True, micro_batch=micro_batch, **options) as run,
    ):
        assert_exact(train(run, make_loaders(), convert, step)[0], expected)
    return texts


def collated():
    return [DataLoader(list(zip(X, Y, strict=True)), 14, collate_fn=lambda samples: default_collate(samples))]


def scale_data(batch):
    batch[0].data.mul_(2)
    return batch


def replace_item(batch):
    batch[0] = 2 * batch[0]
    return batch


CHANGES = {
    "none": lambda batch: batch,
    "a new tuple": tuple,
    "in place": lambda batch: [batch[0].mul_(2), batch[1]],
    "through data": scale_data,
    "an item": replace_item,
    "copies": lambda batch: [2 * batch[0], batch[1].clone()],
}


@pytest.mark.sampled(1)
@pytest.mark.parametrize("fixed", [False, True])
@pytest.mark.parametrize("change", CHANGES)
def body_what_the_loop_has_changed_is_kept(comm, change, fixed):
    compare(comm, collated, CHANGES[change], fixed_micro_batches=fixed)
    assert max(SIZES) == 2


def body_a_new_dict_is_not_taken_for_an_earlier_batch(comm):
    samples = [{"x": x, "y": y} for x, y in zip(X[:17], Y, strict=False)]

    def convert(batch):
        return {name: tensor.clone() for name, tensor in batch.items()}

    compare(
        comm, lambda: [DataLoader(samples, 12)], convert, lambda model, batch: classify(model, [*batch.values()]), 4
    )


def body_a_loop_may_leave_out_samples(comm):
    def convert(batch):
        return [tensor[batch[2] % 5 != 1] for tensor in batch]

    compare(comm, lambda: [batches()], convert)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("micro_batch", [2, 8])
def body_a_collate_fn_may_leave_out_samples_of_a_later_batch(comm, micro_batch):
    samples = [None if row in (15, 27) else (X[row], Y[row]) for row in range(28)]

    def collate(samples):
        return default_collate([sample for sample in samples if sample is not None])

    compare(comm, lambda: [DataLoader(samples, 14, collate_fn=collate)], lambda batch: batch, classify, micro_batch)


def body_a_table_of_boxes_is_not_cut_by_rows(comm):
    """In the first batch, each sample has one row of the table."""
    samples = [(X[row], Y[row].repeat(1 + (row > 14) * (row % 3))) for row in range(28)]

    def collate(samples):
        table = [(number, label) for number, (_, labels) in enumerate(samples) for label in labels]
        return torch.stack([x for x, _ in samples]), torch.tensor(table)

    def step(model, batch):
        x, table = batch
        return {"loss": F.cross_entropy(model(x)[table[:, 0]], table[:, 1]), "samples": len(table)}

    compare(comm, lambda: [DataLoader(samples, 14, collate_fn=collate)], lambda batch: batch, step)


def body_flattened_rows_are_cut_into_whole_samples(comm):
    def step(model, x):
        return model(x).view(-1, 3, 3).std(1).mean()

    compare(comm, lambda: [DataLoader(X.view(11, 3, 6), 10)], lambda x: x.flatten(0, 1), step)
    assert max(SIZES) == 6


def shift_nodes(batch):
    batch[0].add_(1)
    return batch


def graphs():
    return [DataLoader(Graphs(), 14, collate_fn=join_graphs)]


def body_a_changed_batch_without_rows_is_refused(comm):
    with (
        pytest.raises(OptionsError, match="change it within the function"),
        running(comm.Split(comm.rank), micro_batch=2) as run,
    ):
        train(run, graphs(), shift_nodes, graph_loss, build_model())


def body_a_batch_without_rows_may_lose_an_entry(comm):
    def collate(samples):
        return {"graphs": join_graphs(samples), "names": list(map(str, samples))}

    def drop_names(batch):
        del batch["names"]
        return batch

    def step(model, batch):
        return graph_loss(model, batch["graphs"])

    texts = compare(comm, lambda: [DataLoader(Graphs(), 14, collate_fn=collate)], drop_names, step)
    assert ["added or removed entries" in text for text in texts] == [True] * (comm.rank == 0)


def body_two_views_may_be_joined_for_a_mean(comm):
    def join_views(batch):
        return torch.cat([batch[0], batch[0].flip(1)]), batch[1].repeat(2)

    texts = compare(comm, collated, join_views)
    assert max(SIZES) == (4 if comm.rank else 2)  # their parts of the last batch are too short to be cut
    assert ["takes each row for a sample" in text for text in texts] == [True] * (comm.rank == 0)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("case", EXACT)
def body_a_collate_fn_trains_as_in_plain_torch(comm, case):
    collate, step = EXACT[case]
    assert not compare(comm.Split(comm.rank), lambda: [load(collate)], lambda batch: batch, step, 3)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("micro_batch", [2, 4])
@pytest.mark.parametrize("case", FAILING_LATE)
def body_all_workers_begin_again_if_a_function_fails_after_a_gather(comm, case, micro_batch):
    collate, step = EXACT[case]
    assert not compare(comm, lambda: [load(collate)], lambda batch: batch, step, micro_batch)


def body_a_worker_with_a_single_micro_batch_begins_again_with_its_state_and_numbers(comm):
    """The parts have 5, 5 and 4 samples."""
    draws = set()

    def step(model, batch):
        model.steps += 1
        with nnlo.same_random():
            draws.add(torch.rand(()).item())
        return micro_collations.gathered_tags(model, batch)

    model = build_model()
    model.register_buffer("steps", torch.zeros(()))
    with running(comm, split_batches=True, micro_batch=4) as run:
        train(run, [load(micro_collations.pad)], lambda batch: batch, step, model)
    assert model.steps == len(draws) == 4
    assert comm.allgather(draws) == [draws] * 3


@pytest.mark.sampled(1)
@pytest.mark.parametrize("other", ["by numbers", "after many gathers"])
def body_each_function_gets_the_micro_batches_that_it_needs(comm, other):
    def by_own_numbers(model, batch):
        """Has the batch's loss only if the numbers begin with 0."""
        return model(batch["x"]).square().mean() * (1 + batch["labels"][0])

    steps = [micro_collations.contrast, micro_collations.by_numbers]
    if other == "after many gathers":
        steps = [*[micro_collations.contrast] * 9, by_own_numbers]

    def train_in_turn(run):
        model = build_model()
        model, optimizer, loader = run.prepare(model, loops.plain_sgd(model), load(micro_collations.number))
        for _ in run.epochs(2):
            for batch in loader:
                for step in steps:
                    optimizer.zero_grad()
                    if isinstance(run, Alone):
                        step(model, batch).backward()
                    else:
                        run.accumulate(partial(step, model), batch)
                    optimizer.step()
        return model.state_dict()

    with running(comm.Split(comm.rank), micro_batch=3) as run:
        assert_exact(train_in_turn(run), train_in_turn(Alone()))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("wrap", ["ddp", "fsdp"])
def body_distributed_models_begin_again_on_all_workers(comm, wrap):
    """Only one worker's part has several micro-batches."""

    def step(model, batch):
        return F.cross_entropy(*nnlo.gather((model(batch[0]), batch[1])))

    def loaders():
        return [DataLoader(micro_collations.PAIRS[:14], 7, collate_fn=lambda samples: default_collate(samples))]

    expected, _ = train(Alone(), loaders(), tuple, step, build_model())
    with sharded.running(comm, split_batches=True, micro_batch=2) as run:
        model = (DistributedDataParallel if wrap == "ddp" else sharded.fully_shard)(build_model())
        train(run, loaders(), tuple, step, model)
        assert_exact(dict(sharded.whole_weights(model)), dict(expected))


def two_loaders(first, second):
    return lambda: [DataLoader(TensorDataset(X[: 2 * size], Y[: 2 * size]), size) for size in (first, second)]


def two_means(model, batch):
    (x, y), (u, _) = batch
    return classify(model, (x, y)) + model(u).square().mean()


FORMS = {
    "a tuple": lambda first, second: (first, second),
    "converted": lambda first, second: [[part.clone() for part in batch] for batch in (first, second)],
}


@pytest.mark.sampled(1)
@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize(("first", "second", "most"), [(6, 12, 2), (12, 6, 2), (3, 15, 5), (6, 6, 2)])
def body_two_loaders_are_cut_in_proportion(comm, first, second, most, form):
    for ranks in (comm.Split(comm.rank), comm):
        assert not compare(ranks, two_loaders(first, second), FORMS[form], two_means)
        assert max(SIZES) == most


def body_two_loaders_that_do_not_divide_alike_are_exact_only_if_gathered(comm):
    def gathered(model, batch):
        (x, y), (u, _) = batch
        output, y, other = nnlo.gather((model(x), y, model(u)))
        return F.cross_entropy(output, y) + other.square().mean()

    assert not compare(comm, two_loaders(7, 16), FORMS["a tuple"], gathered)
    with loops.warnings_of_nnlo() as texts, running(comm, split_batches=True, micro_batch=2) as run:
        train(run, two_loaders(7, 16)(), FORMS["a tuple"], two_means)
    assert ["weighted only roughly" in text for text in texts] == [True]


def with_meters(name):
    def step(model, batch):
        result = dict(STEPS[name](model, batch))
        output = model(batch[0])
        result |= {"output": output, "rows": batch[2], "pixels": batch[0].flatten()}
        if name == "gathered":
            return result | {"all": nnlo.gather(output.detach()) + 1, "all labels": nnlo.gather(batch[1])}
        return result | {"correct": (output.argmax(1) == batch[1]).sum(), "count": len(output)}

    return step


@pytest.mark.sampled(1)
@pytest.mark.parametrize("micro_batch", [1, 2, 5, None])
@pytest.mark.parametrize("name", ["mean", "masked", "gathered"])
def body_the_dict_is_that_of_the_global_batch(comm, name, micro_batch):
    _, expected = train(Alone(), [batches()], tuple, with_meters(name))
    with running(comm, split_batches=True, micro_batch=micro_batch) as run:
        _, results = train(run, [batches()], tuple, with_meters(name), return_dict=True)
    torch.testing.assert_close(results, expected)
    assert not any(getattr(value, "requires_grad", False) for value in results[-1].values())


def body_outside_allreduce_the_dict_is_the_workers_own(comm):
    with running(comm, mode="local", micro_batch=2) as run:
        _, results = train(run, [batches(5)], tuple, with_meters("mean"), return_dict=True)
    assert sorted(comm.allreduce([row for result in results for row in result["rows"].tolist()])) == sorted(
        2 * [*range(35)]
    )


def body_a_batch_is_known_after_the_loop_has_replaced_all_its_tensors(comm):
    model = Network()
    with running(comm, split_batches=True) as run:
        model, optimizer, loader = run.prepare(model, make_optimizer(model), batches())
        for _ in run.epochs(1):
            for batch in loader:
                tensor = weakref.ref(batch[0])
                batch[:] = [part.clone() for part in batch]
                assert tensor() is None
                run.backward(classify(model, batch), batch=batch)
                with pytest.raises(OptionsError, match="not from a prepared loader"):
                    run.backward(classify(model, batch), batch=list(batch))
                optimizer.step()
