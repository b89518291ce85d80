"""A program for mpirun -np 2, with a device as its argument: custom loops with a process group, against plain torch."""

import sys

import torch
import torch.nn.functional as F
from safetensors.torch import load_file
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import CPUOffloadPolicy, OffloadPolicy, fully_shard

from nnlo.comm.torch_group import default_backend
from tests.support import loops
from tests.support.rank_files import shared_folder
from tests.support.sharded import running


def check_fully_shard(comm, device, offloads):
    """The second run resumes from the shards of the first, on a mesh that replicates."""
    backend = f"cpu:gloo,{device}:{default_backend(device)}" if offloads else True
    policy = CPUOffloadPolicy(pin_memory=False) if offloads else OffloadPolicy()
    with shared_folder(comm) as folder:
        for epochs in (1, 2):
            with running(comm, device=device, process_group=backend, checkpoint=folder, restore="auto") as run:
                model = loops.network().to(run.device)
                mesh = init_device_mesh(device, (2, 1), mesh_dim_names=("replicate", "shard")) if epochs == 2 else None
                fully_shard(model[0], mesh=mesh, offload_policy=policy)
                fully_shard(model, mesh=mesh, offload_policy=policy)
                loops.train(run, model, loops.batches(6), epochs=epochs, clip=0.1)
                assert model[0].weight.to_local().is_cpu == offloads
                run.save(model, f"{folder}/model.safetensors")
        expected = loops.train(loops.Alone(), loops.network(), loops.batches(12), clip=0.1)
        torch.testing.assert_close(load_file(f"{folder}/model.safetensors"), dict(expected))


def check_equal_shards(comm, device):
    with loops.warnings_of_nnlo() as texts, running(comm, device=device) as run:
        model = fully_shard(loops.network().to(run.device))
        nn.init.normal_(model[0].weight.detach().to_local())
        run.prepare(model)
    assert any("not their to_local()" in text for text in texts) == run.is_main
    assert not any("manual_seed" in text for text in texts)


def check_sync_batch_norm(comm, device, count, **options):
    def train(layer):
        waits = []
        with running(comm, device=device, **options) as run:
            state = loops.train(
                run, loops.network(layer), loops.batches(6), each_step=lambda _: waits.append(count["blocking"])
            )
        return state, waits[2] - waits[1]

    state, waits = train(nn.SyncBatchNorm(8, momentum=None))
    expected = loops.train(loops.Alone(), loops.network(nn.BatchNorm1d(8, momentum=None)), loops.batches(12))
    torch.testing.assert_close(state, expected, check_device=False)
    _, usual_waits = train(nn.BatchNorm1d(8, momentum=None))
    assert waits == usual_waits + (0 if options["process_group"] else 2), (waits, usual_waits)


def check_gather(comm, device, count, **options):
    """With a group on the devices, no row reaches the host, in the training or after it."""

    def script(run, size):
        copied = []

        def loss(model, batch):
            before = count["to host"]
            output, y, wide = run.gather((model(batch[0]), batch[1], batch[0].repeat(1, 1000).half()))
            copied.append(count["to host"] - before)
            return F.cross_entropy(output, y) * output.square().sum().sqrt() * wide.float().abs().mean()

        model = loops.network()
        state = loops.train(run, model, loops.batches(size, 38), loss=loss)
        loss(model, [part[run.worker :].to(run.device) for part in loops.dataset(4).tensors])
        return state, copied

    expected, _ = script(loops.Alone(), 12)
    with running(comm, device=device, split_batches=True, **options) as run:
        state, copied = script(run, 12)
    torch.testing.assert_close(state, expected, check_device=False, atol=1e-4, rtol=1e-4)
    assert (max(copied) < 1000) == options["process_group"], copied


def main(device):
    if device == "standin":
        from tests.support.standin import COUNT
    from mpi4py import MPI

    comm = MPI.COMM_WORLD
    if device == "standin":
        check_sync_batch_norm(comm, device, COUNT, process_group=True)
        check_sync_batch_norm(comm, device, COUNT, process_group=False, collective_backend="mpi")
        check_gather(comm, device, COUNT, process_group=True)
        check_gather(comm, device, COUNT, process_group=False, collective_backend="mpi")
    check_fully_shard(comm, device, offloads=False)
    check_fully_shard(comm, device, offloads=True)
    check_equal_shards(comm, device)


if __name__ == "__main__":
    main(sys.argv[1])
