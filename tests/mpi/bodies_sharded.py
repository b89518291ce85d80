"""Loops with torch.distributed on four ranks, against one process without nnlo."""

from __future__ import annotations

import copy
import errno
import os
import re
import signal
import sys
from collections import Counter
from contextlib import contextmanager, nullcontext
from functools import partial
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from safetensors.torch import load_file, load_model
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

import nnlo
from nnlo.checkpoint import store
from nnlo.errors import DataError, OptionsError, TrainingError
from tests.mpi.bodies import bodies_test
from tests.support import loops, sharded
from tests.support.disks import count_bytes, quota
from tests.support.loops import assert_same, warnings_of_nnlo
from tests.support.rank_files import shared_folder
from tests.support.sharded import Model, assert_equal_to_plain, running, texts, train, whole_weights

test = bodies_test(ranks=(4,), seconds=60, others=())


@pytest.mark.sampled(1)
@pytest.mark.parametrize("kind", ["fsdp", "hybrid", "blocks", "ddp"])
@pytest.mark.parametrize("accumulation", [1, 3])
def body_the_weights_are_those_of_one_process(comm, kind, accumulation):
    with running(comm) as run:
        assert_equal_to_plain(whole_weights(train(run, kind, accumulation)), accumulation=accumulation)
        assert run.finish()["parameters"] == sum(one.numel() for one in Model().parameters() if one.requires_grad)


def body_blocks_may_be_wrapped_after_sharding(comm):
    with running(comm) as run:
        model = sharded.distribute(Model(), "fsdp", 4)
        model.blocks[0] = checkpoint_wrapper(model.blocks[0])
        assert_same(whole_weights(run.prepare(model)), dict(Model().state_dict()))


def body_drop_last_leaves_only_whole_steps(comm):
    with running(comm) as run:
        loader = run.prepare(DataLoader(range(23), 2, drop_last=True))
        assert len(loader) == 2
        assert torch.cat([run.gather(batch) for batch in loader]).tolist() == list(range(16))


def body_optimizers_may_step_within_the_backward_pass(comm):
    def step(optimizer, _):
        optimizer.step()
        optimizer.zero_grad()

    def train_by_hooks(run, kind):
        model = run.prepare(sharded.distribute(Model(), kind, 4))
        for parameter in model.parameters():
            if parameter.requires_grad:
                optimizer = run.prepare(torch.optim.SGD([parameter], 0.1))
                parameter.register_post_accumulate_grad_hook(partial(step, optimizer))
        losses = []
        for _ in run.steps(2):
            losses.append(model(texts(4)[run.worker :: run.num_workers]).mean())
            run.backward(losses[-1])
        return whole_weights(model), sum(losses).item() / 2

    weights, loss = train_by_hooks(loops.Alone(), "plain")
    with running(comm) as run:
        torch.testing.assert_close(train_by_hooks(run, "fsdp")[0], weights)
        assert run.finish()["epochs"][0]["loss"] == pytest.approx(loss)


@contextmanager
def counting_costs(costs):
    """Appends the collectives and meetings that the package nnlo.loop starts, and the number of its lines that run."""
    collectives = ("all_gather", "all_gather_bytes", "all_reduce", "broadcast")
    count = Counter()

    def is_of_loop(frame):
        return frame.f_globals.get("__name__", "").startswith("nnlo.loop.")

    def trace(frame, event, _):
        name = frame.f_code.co_qualname
        if (
            event == "call"
            and (frame.f_code.co_name in collectives or name == "Meeting.start")
            and is_of_loop(frame.f_back)
        ):
            count[frame.f_code.co_name] += 1
        count["lines"] += event == "line"
        is_waiting = name.startswith(("StepRendezvous.wait", "DeadlockWatch.wait"))
        return trace if is_of_loop(frame) and not is_waiting else None

    sys.settrace(trace)
    try:
        yield
    finally:
        sys.settrace(None)
    costs.append(count)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("kind", ["fsdp", "ddp"])
def body_a_forward_pass_costs_one_collective_at_any_size(comm, kind):
    def run_forward(model, costs):
        for has_gradients in (False, True):
            with torch.set_grad_enabled(has_gradients), counting_costs(costs):
                output = model(texts(2))
        return output

    def measure(part):
        costs = []
        with running(part) as run:
            model, optimizer, loader, _ = sharded.prepare(run, kind, samples=36)
            for _ in run.epochs(1):
                for _ in loader:
                    run.backward(run_forward(model, costs).mean())
                    optimizer.step()
                run_forward(model, costs)
            run_forward(model, costs)
        return costs

    of_two = measure(comm.Split(comm.rank // 2))
    of_four = measure(comm)
    if comm.rank % 2:  # a first worker also runs the coordinator, for as long as it waits
        assert of_four == of_two, (of_two, of_four)
    for count in of_two + of_four:
        assert count.pop("lines") > 0
        assert count in ({"start": 1}, {"all_reduce": 1}), count


@pytest.mark.sampled(1)
@pytest.mark.parametrize("is_within_pass", [True, False])
def body_a_forward_pass_notices_a_loader_that_one_worker_has_read(comm, is_within_pass):
    with warnings_of_nnlo() as warnings, running(comm) as run:
        model, optimizer, loader, _ = sharded.prepare(run, "fsdp")
        other = run.prepare(DataLoader(texts(8), 2), train=False)
        for _ in run.epochs(1):
            for index, batch in enumerate(loader):
                if run.is_main and is_within_pass and index == 1:
                    list(other)
                run.backward(model(batch).mean())
                optimizer.step()
            if run.is_main and not is_within_pass:
                list(other)
            model(texts(2))
            assert any("only its shard" in text for text in warnings) == run.is_main


@pytest.mark.parametrize("mode", ["allreduce", "downpour"])
def body_the_group_has_the_backend_that_is_named(comm, mode):
    with running(comm, mode=mode, process_group="cpu:gloo") as run:
        model = loops.network()
        run.prepare(model, loops.plain_sgd(model), loops.batches(4))
        assert (dist.get_backend(), dist.get_world_size()) == ("cpu:gloo", run.num_workers)
    with pytest.raises(OptionsError, match="no backend 'glue'"):
        nnlo.init(comm=comm, mode=mode, process_group="glue")


def body_no_sync_reduces_nothing(comm):
    with running(comm) as run:
        model, *_ = sharded.prepare(run, "fsdp")
        gain = model.gain
        for step in run.steps(2):
            with run.no_sync(step == 0):
                run.backward(model(texts(2)).mean())
            assert (gain.grad is None) == (step == 0)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("kind", ["fsdp", "ddp"])
@pytest.mark.parametrize("samples", [1, 9])
def body_an_evaluation_sees_each_sample_once(comm, kind, samples):
    @torch.no_grad()
    def evaluate(model):
        plain = copy.deepcopy(template)
        plain.load_state_dict(whole_weights(model))
        expected = plain(texts(samples))
        own = torch.cat([expected[:0], *map(model, loader)])
        dist.barrier()
        torch.testing.assert_close(run.mean(own.mean(), len(own)), expected.mean())
        torch.testing.assert_close(torch.cat([run.gather(model(batch)) for batch in loader]), expected)
        if run.is_main:
            torch.testing.assert_close(model(texts(samples)), expected)

    template = Model()
    with running(comm) as run:
        loader = run.prepare(DataLoader(texts(samples), 2), train=False)
        model, optimizer, *_ = sharded.prepare(run, kind)
        evaluate(model)
        for _ in run.steps(2):
            run.backward(model(texts(2 + run.worker)).mean())
            optimizer.step()
            evaluate(model)
        evaluate(model)


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("accumulation", "stop"), [(1, (1, 0)), (3, (0, 3))])
def body_a_stopped_run_resumes_to_the_same_bits(comm, accumulation, stop):
    evaluate = torch.no_grad()(lambda model: model(texts(1)))
    with running(comm) as run:
        expected = whole_weights(train(run, "fsdp", accumulation))
    with shared_folder(comm) as folder:
        with running(comm, checkpoint=folder, checkpoint_interval=1) as run:
            train(run, "fsdp", accumulation, stop, evaluate)
            pytest.fail("the run has not stopped")
        for _ in ("resumed", "finished"):
            with running(comm, checkpoint=folder, restore="auto") as run:
                assert_same(whole_weights(train(run, "fsdp", accumulation)), expected)
        assert not list(folder.glob(f"{store.UNFINISHED_PREFIX}*"))


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("first_kind", "first_size", "second_kind", "second_size"),
    [
        ("fsdp", 4, "fsdp", 3),
        ("fsdp", 1, "hybrid", 4),
        ("hybrid", 4, "fsdp", 1),
        ("columns", 3, "columns", 2),
        ("blocks", 2, "blocks", 4),
        ("ddp", 4, "plain", 3),
    ],
)
def body_a_run_resumes_at_another_size(comm, first_kind, first_size, second_kind, second_size):
    with shared_folder(comm) as folder:
        for kind, size, stop in [(first_kind, first_size, (1, 0)), (second_kind, second_size, None)]:
            part = comm.Split(comm.rank < size)
            if comm.rank < size:
                with running(part, checkpoint=folder, restore="auto") as run:
                    assert_equal_to_plain(whole_weights(train(run, kind, stop=stop)))
                assert (run.step == 8) == (stop is None)
            loops.rest_until_all_come(comm)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("size", [2, 4])
def body_a_resuming_worker_opens_only_its_own_shard(comm, size):
    with shared_folder(comm) as folder:
        part = comm.Split(comm.rank < size)
        if comm.rank < size:
            with running(part, checkpoint=folder) as run:
                train(run, "fsdp", stop=(1, 0))
            with mock.patch("builtins.open", wraps=open) as opens, running(part, restore=folder) as run:
                train(run, "fsdp")
            numbers = set(map(int, re.findall(r"shard-(\d+)", str(opens.call_args_list))))
            assert numbers == ({comm.rank + 1} if comm.rank else set(range(1, size + 1)))
        loops.rest_until_all_come(comm)


@pytest.mark.sweep
def body_a_checkpoint_waits_for_gradients_that_are_held_back(comm):
    def accumulate(run, stop=None):
        model, optimizer, *_ = sharded.prepare(run, "fsdp")
        for step in run.steps(6):
            model.set_requires_gradient_sync(step % 2 == 1)
            run.backward(model(texts(2 + step)).mean())
            if step % 2:
                optimizer.step()
                optimizer.zero_grad(set_to_none=False)
            if step == stop:
                signal.raise_signal(signal.SIGUSR1)
            run.log(val_step=step)
        return whole_weights(model)

    with running(comm) as run:
        expected = accumulate(run)
    with shared_folder(comm) as folder:
        with running(comm, checkpoint=folder) as run:
            accumulate(run, stop=2)
        assert run.step == 4
        with running(comm, restore=folder) as run:
            assert_same(accumulate(run), expected)


@pytest.mark.sweep
def body_a_damaged_shard_gives_way_to_the_checkpoint_before(comm):
    with shared_folder(comm) as folder:
        with running(comm, checkpoint=folder, checkpoint_interval=1) as run:
            train(run, "fsdp")
        if comm.rank == 0:
            shard = folder / "000002" / "shard-3.safetensors"
            shard.write_bytes(shard.read_bytes()[:-8] + bytes(8))
        with warnings_of_nnlo() as warnings, running(comm, checkpoint=folder, restore="auto") as run:
            assert_equal_to_plain(whole_weights(train(run, "fsdp")))
    assert comm.rank or any("shard-3.safetensors: damaged" in text for text in warnings)


def body_a_checkpoint_without_all_shards_is_not_committed(comm):
    full_disk = mock.patch.object(store, "write_all", side_effect=OSError(errno.ENOSPC, "No space left on device"))
    with shared_folder(comm) as folder:
        with (
            full_disk if comm.rank == 2 else nullcontext(),
            running(comm, checkpoint=folder, checkpoint_interval=1) as run,
        ):
            assert_equal_to_plain(whole_weights(train(run, "fsdp")))
        assert [path for path in folder.iterdir() if path.is_dir()] == []


@pytest.mark.sweep
def body_a_quota_for_the_kept_checkpoints_has_room_for_shards(comm):
    with shared_folder(comm) as folder:
        with running(comm, checkpoint=folder, checkpoint_interval=1) as run:
            train(run, "fsdp")
        comm.barrier()
        room = comm.bcast(count_bytes(folder))
        with quota(folder, 1.1 * room), running(comm, checkpoint=folder, restore="auto") as run:
            model, optimizer, loader, _ = sharded.prepare(run, "fsdp")
            for _ in run.epochs(3):
                for batch in loader:
                    run.backward(*sharded.predict_next(model, batch))
                    optimizer.step()
        assert store.CheckpointStore(folder).list_names() == ["000002", "000003"]
        assert store.find_latest_checkpoint(folder).folder.name == "000003"


def body_a_folder_of_one_host_is_refused(comm):
    with shared_folder(comm) as folder:
        own = folder / str(comm.rank // 2)
        with pytest.raises(OptionsError, match="shared file system"), running(comm, checkpoint=own) as run:
            train(run, "fsdp")


@pytest.mark.sampled(1)
@pytest.mark.parametrize("kind", ["fsdp", "hybrid", "columns", "ddp", "plain"])
def body_saved_weights_are_whole(comm, kind):
    with shared_folder(comm) as folder, running(comm) as run:
        model = train(run, kind)
        run.save(model, folder / "model.pt")
        run.save(model, folder / "model.safetensors")
        assert_equal_to_plain(dict(torch.load(folder / "model.pt")))
        assert Model().state_dict().keys() - load_file(folder / "model.safetensors").keys() == {"head.weight"}
        other = sharded.distribute(Model(), kind, run.num_workers)
        run.load(other, folder / "model.safetensors")
        assert_equal_to_plain(whole_weights(other))
        with pytest.raises(DataError, match="cannot write"):
            run.save(model, folder / "model.pt" / "model.safetensors")


def body_the_output_has_the_whole_weights(comm):
    with shared_folder(comm) as folder:
        with running(comm, output=folder, trial_name="one") as run:
            train(run, "fsdp")
        model = Model()
        load_model(model, folder / "Model_one_weights.safetensors")
    assert_equal_to_plain(dict(model.state_dict()))


@pytest.mark.parametrize("has_own_seed", [True, False])
def body_a_model_from_the_meta_device(comm, has_own_seed):
    with warnings_of_nnlo() as warnings, running(comm) as run:
        with torch.device("meta"):
            model = Model()
        sharded.distribute(model, "hybrid", 4).to_empty(device=run.device)
        torch.default_generator.manual_seed(run.worker * has_own_seed)
        for tensor in (model.shift, *reversed(list(model.parameters()))):
            nn.init.normal_(tensor)
        loops.assert_alike_on_all(run, whole_weights(run.prepare(model)))
    assert any("same random numbers" in text for text in warnings) == (run.is_main and not has_own_seed)


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("call", "advice"), [("state_dict", "run.save"), ("forward", "torch.no_grad")])
def body_a_collective_of_one_worker_is_named(comm, call, advice):
    with running(comm) as run:
        model = train(run, "fsdp")
        with pytest.raises(TrainingError, match=advice):
            if run.is_main:
                model.state_dict() if call == "state_dict" else model(texts(1))
            run.barrier()


@pytest.mark.sampled(1)
@pytest.mark.parametrize("mode", ["allreduce", "local", "dsgd", "downpour"])
def body_the_script_has_collectives_of_its_own(comm, mode):
    def add_up():
        total = torch.tensor([int(os.environ["RANK"])])
        dist.all_reduce(total)
        assert (dist.get_rank(), total) == (run.worker, sum(range(run.num_workers)))

    with shared_folder(comm) as folder, running(comm, mode=mode, checkpoint=folder, checkpoint_interval=1) as run:
        dist.barrier()
        model = loops.network()
        model, optimizer, loader = run.prepare(model, loops.momentum_sgd(model), loops.batches(4))
        for _ in run.epochs(3):
            add_up()
            for batch in loader:
                loops.take_step(run, model, optimizer, batch)
            add_up()
        add_up()


def body_optimizers_that_divide_their_state_get_it_back(comm):
    with shared_folder(comm) as folder:
        for steps in (1, 2):
            with running(comm, checkpoint=folder, restore="auto") as run:
                model, optimizer, *_ = sharded.prepare(run, "ddp")
                for _ in run.steps(steps):
                    run.backward(model(texts(2)).mean())
                    optimizer.step()
                    state = optimizer.state[model.module.gain]
                    state["own"] = state.get("own", torch.zeros(1)) + run.worker
    assert state["own"] == 2 * comm.rank


class GroupStream(IterableDataset):
    def __iter__(self):
        rank, size = (dist.get_rank(), dist.get_world_size()) if dist.is_initialized() else (0, 1)
        return ((torch.tensor([float(number)]), torch.zeros(1)) for number in range(rank, 18, size))


class GroupSampler:
    def __iter__(self):
        return iter(torch.randperm(18)[dist.get_rank() :: dist.get_world_size()].tolist())


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("process_group", "by_sampler"), [(True, True), (True, False), (False, False)])
def body_a_loader_that_shards_itself_loses_no_sample(comm, process_group, by_sampler):
    seen = []
    loader = DataLoader(list(GroupStream()), 2, sampler=GroupSampler()) if by_sampler else DataLoader(GroupStream(), 2)
    with running(comm, process_group=process_group, collective_backend="torch") as run:
        model = sharded.fully_shard(nn.Linear(1, 4)) if process_group else nn.Linear(1, 4)
        model, optimizer, loader = run.prepare(model, loops.plain_sgd(model), loader)
        for _ in run.epochs(1):
            for x, _ in loader:
                run.backward(model(x).mean())
                optimizer.step()
                seen += x[: run.samples, 0].tolist()
        assert dist.is_initialized() == process_group
        assert sorted(run.gather(torch.tensor(seen)).tolist()) == list(range(18))


def body_a_dataset_may_declare_that_its_sampler_shards(comm):
    dataset = torch.utils.data.Subset(range(18), range(18))
    dataset.shards_itself = True
    with running(comm) as run:
        loader = run.prepare(DataLoader(dataset, 2, sampler=range(run.worker, 18, run.num_workers)))
        assert sorted(run.gather(torch.cat(list(loader))).tolist()) == list(range(18))


def body_fit_does_not_shard_such_a_stream_again(comm):
    options = {"mode": "allreduce", "collective_backend": "torch", "loss": "mse", "batch": 2, "epochs": 2}
    history = nnlo.fit(nn.Linear(1, 1), GroupStream(), comm=comm, verbose=False, **options)
    assert [epoch["samples"] for epoch in history["epochs"]] == [18, 36]


@pytest.mark.sampled(2)
@pytest.mark.parametrize(("samples", "drop_last"), [(20, False), (14, False), (14, True)])
def body_a_validation_keeps_the_shards_of_its_sampler(comm, samples, drop_last):
    with warnings_of_nnlo() as warnings, running(comm) as run:
        plain = DataLoader(range(samples), 3, sampler=DistributedSampler(range(samples), drop_last=drop_last))
        order = list(DistributedSampler(range(samples), 1, 0))[: plain.sampler.total_size]
        loader = run.prepare(plain, train=False)
        own = [batch.tolist() for batch in loader]
        assert own == [batch.tolist() for batch in plain][: 1 if len(order) == 14 and run.worker > 1 else None]
        assert len(loader) == len(own)
        assert torch.cat([run.gather(batch) for batch in loader]).tolist() == order
        assert torch.cat([run.gather(batch.repeat_interleave(2)) for batch in loader])[::2].tolist() == order
    assert ["unprepared" in text for text in warnings] == [True] * (run.is_main and len(order) == 14)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("kind", ["fsdp", "ddp"])
def body_a_batch_that_all_leave_out_moves_no_weight(comm, kind):
    with running(comm) as run:
        model, optimizer, *_ = sharded.prepare(run, kind)
        for step in run.steps(2):
            before = copy.deepcopy(whole_weights(model))
            optimizer.zero_grad()
            run.backward(model(texts(2)).mean(), samples=1 - step)
            optimizer.step()
        assert_same(whole_weights(model), before)


class CountedStream(IterableDataset):
    reads = 0

    def __iter__(self):
        for number in range(18):
            CountedStream.reads += 1
            yield number


def body_a_stream_is_read_only_as_the_script_asks(comm):
    CountedStream.reads = 0
    with running(comm) as run:
        loader = run.prepare(DataLoader(CountedStream(), 2))
        assert CountedStream.reads == 0
        if run.is_main:
            next(iter(loader))
        dist.barrier()
        assert torch.cat([run.gather(batch) for batch in loader]).tolist() == list(range(18))
        assert CountedStream.reads == 18 + 2 * run.is_main


class ShuffledStream(IterableDataset):
    def __iter__(self):
        return iter(torch.randperm(16))


def body_a_preview_under_another_seed_makes_no_stream_sharded(comm):
    with running(comm) as run:
        torch.manual_seed(1)
        loader = run.prepare(DataLoader(ShuffledStream(), 2))
        next(iter(loader))
        torch.manual_seed(2)
        assert sorted(run.gather(torch.cat(list(loader))).tolist()) == list(range(16))


def body_zipped_loaders_with_equal_samplers_stay_paired(comm):
    with running(comm) as run:
        loaders = run.prepare(*(DataLoader(range(16), 2, sampler=DistributedSampler(range(16))) for _ in range(2)))
        assert [torch.equal(*pair) for pair in zip(*loaders, strict=True)] == [True, True]
