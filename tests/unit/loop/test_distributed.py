"""What is refused with torch.distributed, in one process."""

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, parallelize_module
from torch.nn.parallel import DistributedDataParallel

import nnlo
from nnlo.comm.torch_group import on_loopback
from nnlo.errors import OptionsError
from tests.support import loops, sharded
from tests.support.loops import network, plain_sgd
from tests.support.sharded import running
from tests.support.versions import needs_fsdp_on_cpus


@pytest.mark.parametrize(
    ("kind", "options", "text"),
    [
        ("fsdp", {"mode": "local"}, "fully_shard .* mode='local'"),
        ("ddp", {"mode": "downpour"}, "DistributedDataParallel .* mode='downpour'"),
        ("fsdp", {"compress": "fp16"}, "drop compress"),
        ("fsdp", {"on_worker_loss": "continue"}, "nnlo supervise"),
        ("fsdp", {"save_best": "val_loss"}, "save_best .* run.save"),
        ("ddp", {"process_group": "glue"}, "^process_group='glue': this torch has no backend 'glue': give True"),
        ("ddp", {"process_group": "cpu:gloo,cuda:nickel"}, "no backend 'nickel'"),
        ("ddp", {"process_group": "cpu:gloo, cuda:gloo"}, "without spaces"),
        ("ddp", {"process_group": "cpu:gloo,cpu:gloo"}, "cpu twice"),
        ("ddp", {"process_group": "cpu:gloo,gpu:gloo"}, "does not support the device 'gpu'"),
        ("ddp", {"process_group": "cuda:gloo"}, "no backend for cpu"),
    ],
)
def test_options_are_refused_by_name(kind, options, text):
    with pytest.raises(OptionsError, match=text), running(**options) as run:
        sharded.prepare(run, kind)


@pytest.mark.parametrize(("given", "backend"), [(True, "gloo"), ("GLOO", "gloo"), ("cpu:gloo", "cpu:gloo")])
def test_the_backend_is_spelled_as_in_torch(given, backend):
    with running(process_group=given):
        assert dist.get_backend() == backend


@pytest.mark.parametrize(("second", "is_kept"), [(True, True), ("cpu:gloo", True), ("cpu:gloo,cuda:gloo", False)])
def test_a_later_run_keeps_the_group_unless_it_lacks_a_backend(second, is_kept):
    with loops.running(process_group="cpu:gloo"):
        first = dist.group.WORLD
    with running(process_group=second):
        assert (dist.group.WORLD is first) == is_kept
        assert dist.get_backend() == ("cpu:gloo" if is_kept else second)


def test_a_backend_that_the_scripts_group_lacks_is_refused():
    with on_loopback():
        dist.init_process_group("cpu:gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        with pytest.raises(OptionsError, match="has started a group with cpu:gloo: drop"):
            nnlo.init(process_group="cpu:gloo,cuda:gloo")
    finally:
        dist.destroy_process_group()


def split_columns(run, model):
    parallelize_module(model[0], init_device_mesh("cpu", (1,)), ColwiseParallel())
    run.prepare(model)


def divide_the_optimizer(run, model):
    from torch.distributed.optim import ZeroRedundancyOptimizer

    run.prepare(model, ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW))


def wrap_later(run, model):
    wrapped = DistributedDataParallel(run.prepare(model))
    for _ in run.steps(1):
        wrapped(torch.ones(1, 6))


def shard_a_layer_later(run, model):
    optimizer = plain_sgd(model)
    fully_shard(model[0])
    run.prepare(model, optimizer)


MISTAKES = {
    "tensor parallelism": split_columns,
    "ZeroRedundancyOptimizer": divide_the_optimizer,
    "prepare the result": wrap_later,
    "apply these first": lambda run, model: fully_shard(run.prepare(model)),
    "create it after fully_shard": shard_a_layer_later,
    "to_empty": lambda run, model: run.prepare(fully_shard(model.to("meta"))),
    "model is sharded": lambda run, model: nnlo.fit(fully_shard(model), loops.dataset()),
    "give the whole model": lambda run, model: nnlo.predict(fully_shard(model), torch.ones(1, 6)),
}


@pytest.mark.filterwarnings("ignore::DeprecationWarning:torch")
@pytest.mark.parametrize("text", MISTAKES)
def test_mistakes_are_named_before_any_step(text):
    with pytest.raises(OptionsError, match=text), running() as run:
        MISTAKES[text](run, network())
        list(run.steps(1))


@needs_fsdp_on_cpus
def test_a_sharded_checkpoint_needs_a_sharded_model(tmp_path):
    with running(checkpoint=tmp_path) as run:
        sharded.train(run, "fsdp")
    with pytest.raises(OptionsError, match="the saved run had fully_shard"), running(restore=tmp_path) as run:
        sharded.train(run, "plain")


@pytest.mark.parametrize(
    ("shape", "bias", "text"), [((2, 3), True, "shapes differ for 'weight'"), ((2, 2), False, "model has no 'bias'")]
)
def test_the_weights_of_another_model_are_refused(shape, bias, text, tmp_path):
    with pytest.raises(OptionsError, match=text), running() as run:
        run.save(nn.Linear(2, 2), tmp_path / "other.safetensors")
        run.load(fully_shard(nn.Linear(*shape, bias=bias)), tmp_path / "other.safetensors")


def test_saved_names_have_nothing_of_a_wrapper(tmp_path):
    with running() as run:
        models = nn.ModuleDict({"generator": DistributedDataParallel(nn.Linear(2, 2))})
        run.save(models, tmp_path / "models.pt")
        run.load(models, tmp_path / "models.pt")
        assert isinstance(models.generator, DistributedDataParallel)
        # As the group's last owner, DDP would destroy it with the GIL held, which gloo's threads may still wait for.
        del models
    assert list(torch.load(tmp_path / "models.pt")) == ["generator.weight", "generator.bias"]


def test_weights_that_a_server_would_lose_are_refused(tmp_path):
    with pytest.raises(OptionsError, match="loses the weights"), loops.running(mode="downpour") as run:
        model = network()
        run.save(model, tmp_path / "first.pt")
        loops.train(run, model, loops.batches(9), each_step=lambda _: run.load(model, tmp_path / "first.pt"))


@pytest.mark.parametrize("kind", ["fsdp", "ddp"])
def test_a_bucket_size_is_warned_of(kind):
    with loops.warnings_of_nnlo() as texts, running(bucket_mib=2) as run:
        sharded.prepare(run, kind)
    assert sum("bucket_mib has no effect" in text for text in texts) == 1
