"""Adds a DDP or FSDP model to the run: checks it, and has the workers compare their calls before its collectives.

A worker that waits within torch.distributed notices nothing else. So the workers compare their calls first, and a
mistake of the script is named where it would hang.
"""

from __future__ import annotations

import gc
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from nnlo import combinations as terms
from nnlo.algos import MODES
from nnlo.combinations import refuse
from nnlo.comm.torch_group import count_group_ranks
from nnlo.loop.collectives import Collectives
from nnlo.loop.data.iterators import Padding
from nnlo.loop.distributed.models import find_roots
from nnlo.loop.distributed.process_group import check_group
from nnlo.loop.driver import RoleDriver
from nnlo.loop.group import FORWARD
from nnlo.loop.objects import LoopObjects
from nnlo.loop.rendezvous import STATE_DICT
from nnlo.tensors.sharded import (
    has_flat_shards,
    is_data_parallel,
    is_first_replica,
    is_sharded,
    list_sharded_modules,
    local_part,
)
from nnlo.torch_compat import is_in_backward_pass

#: The number of leading weights by which two shards are compared.
_COMPARED_WEIGHTS = 16


class _Hook:
    """Wraps a module hook so that torch.compile skips it, and so that it does nothing in a copy or a pickle."""

    def __init__(self, function: Callable[..., None] | None = None) -> None:
        self._function = function and torch.compiler.disable(function)  # type: ignore[no-untyped-call]

    def __call__(self, *arguments: Any) -> None:
        if self._function:
            self._function(*arguments)

    def __reduce__(self) -> tuple[Any, ...]:
        return _Hook, ()


@dataclass(eq=False)
class Adoption:
    """Checks DDP and FSDP models, and registers them in `LoopObjects.distributed`."""

    driver: RoleDriver
    objects: LoopObjects
    collectives: Collectives

    def adopt(self, model: nn.Module) -> None:
        """Register the DDP and FSDP submodules of `model`, if any. Raise OptionsError if the run cannot use them."""
        distributed = self.objects.distributed
        if has_flat_shards(model):
            refuse(terms.FLAT_SHARDS)
        known = set(nn.ModuleList(distributed.roots).modules())
        roots = [root for root in find_roots(model) if root not in known]
        for root in roots:
            self._check_options(is_sharded=bool(list_sharded_modules(root)))
            distributed.add(root, self.driver.device)
            self._add_hooks(root)
        sharded = {name: part for name, part in model.named_parameters() if is_sharded(part)}
        self._check_shards(model, sharded)
        if roots and self.driver.group:
            self.collectives.exchange("prepares a model that torch distributes")
            self.driver.group.expects_forward = True
        if roots and sharded:
            self._align_replicas(sharded)
            self._warn_of_equal_shards(sharded)

    def check_at_start(self) -> None:
        """Raise OptionsError if DDP or FSDP was applied after `prepare`, or FSDP after the optimizer was built."""
        objects = self.objects
        if not count_group_ranks():
            return
        known = set(nn.ModuleList(objects.distributed.roots).modules())
        prepared = nn.ModuleList(objects.modules)
        if not known.issuperset(find_roots(prepared)):
            refuse(terms.LATE_SHARDING)
        optimized = set(objects.list_optimized())
        stray_shapes = {part.shape for part in optimized - set(prepared.parameters())}
        idle = (part for part in objects.distributed.parameters if is_sharded(part) and part not in optimized)
        if any(part.requires_grad and part.shape in stray_shapes for part in idle):
            refuse(terms.EARLY_OPTIMIZER)
        parts = set(prepared.modules())
        for part in gc.get_objects():
            if type(part) is DistributedDataParallel and part not in known and getattr(part, "module", None) in parts:
                self.driver.at_end.enter_context(part.register_forward_pre_hook(lambda *_: refuse(terms.LATE_SHARDING)))

    def _check_options(self, is_sharded: bool) -> None:
        options = self.collectives.options
        kind = "fully_shard" if is_sharded else "DistributedDataParallel"
        if MODES.canonical(options["mode"]) != "allreduce":
            refuse(terms.DISTRIBUTED_MODE, kind=kind, mode=options["mode"])
        if options.get("compress") not in (None, "none"):
            refuse(terms.DISTRIBUTED_CODEC, kind=kind)
        if options.get("batch_shares") == "auto":
            refuse(terms.DISTRIBUTED_SHARES, kind=kind)
        if options.get("bucket_mib") is not None:
            self.collectives.progress.warnings.warn(
                f"bucket_mib has no effect on a model whose gradients {kind} sends: drop it"
            )
        if options.get("on_worker_loss") == "continue":
            refuse(terms.DISTRIBUTED_LOSS, kind=kind)
        for name in ("save_best", "save_trainable_only"):
            if is_sharded and options.get(name):
                refuse(terms.WHOLE_WEIGHTS, user=name)

    def _check_shards(self, model: nn.Module, sharded: dict[str, Any]) -> None:
        distributed = self.objects.distributed
        managed = set(nn.ModuleList(list_sharded_modules(model)).parameters())
        for name, parameter in sharded.items():
            if parameter not in managed or not is_data_parallel(parameter):
                refuse(terms.TENSOR_PARALLEL, name=name)
            if distributed.mesh is None:
                distributed.mesh = parameter.device_mesh
                self._check_mesh(distributed.mesh)
            if parameter.device_mesh != distributed.mesh:
                refuse(terms.SEVERAL_MESHES, name=name)
            if parameter.is_meta:
                refuse(terms.META_MODEL, name=name)

    def _check_mesh(self, mesh: Any) -> None:
        check_group(mesh.size(), self.driver.worker.world_size)
        kind = self.driver.device.type
        if mesh.device_type != kind:
            self.collectives.progress.warnings.warn(
                f"the model is sharded on {mesh.device_type}, but the run and its batches are on {kind}: give "
                f"fully_shard mesh=init_device_mesh('{kind}', (run.num_workers,)), or nnlo.init() "
                f"device='{mesh.device_type}'"
            )

    def _align_replicas(self, sharded: dict[str, Any]) -> None:
        """On a mesh with replicas (HSDP), broadcast the first replica's weights, since FSDP assumes they are equal."""
        mesh = self.objects.distributed.mesh
        for parameter in sharded.values():
            local = local_part(parameter)
            for axis, placement in enumerate(parameter.placements):
                if placement.is_replicate() and local.numel():
                    values = local.to(mesh.device_type).contiguous()
                    group = mesh.get_group(axis)
                    dist.broadcast(values, dist.get_global_rank(group, 0), group)
                    local.copy_(values)

    def _warn_of_equal_shards(self, sharded: dict[str, Any]) -> None:
        own = {
            name: local_part(parameter).flatten()[:_COMPARED_WEIGHTS].tolist()
            for name, parameter in sharded.items()
            if is_first_replica(parameter) and parameter.is_floating_point()
        }
        answers = self.collectives.exchange("prepares a sharded model", own)
        for name in sharded:
            starts = [tuple(answer.value[name]) for answer in answers if len(set(answer.value.get(name, ()))) > 2]
            if len(set(starts)) < len(starts):
                # DTensor derives each shard's numbers from the GPUs' generators, and needs the same seed in these.
                if local_part(sharded[name]).is_cpu:
                    fix = "first call torch.default_generator.manual_seed(seed + run.worker), which seeds only the CPU"
                else:
                    fix = "fill the parameters themselves, not their to_local()"
                self.collectives.progress.warnings.warn(
                    f"the shards of '{name}' begin with the same random numbers, so its rows repeat: if you initialise "
                    f"the model after fully_shard, {fix}"
                )
                return

    def _add_hooks(self, root: nn.Module) -> None:
        hooks = self.driver.at_close
        hooks.enter_context(root.register_forward_pre_hook(_Hook(self._before_forward), prepend=True, with_kwargs=True))
        if isinstance(root, DistributedDataParallel):
            check_group(root.process_group.size(), self.driver.worker.world_size)
        else:
            hooks.enter_context(root.register_state_dict_pre_hook(_Hook(self._before_state_dict)))  # type: ignore[no-untyped-call]

    @property
    def _is_by_script(self) -> bool:
        driver = self.driver
        return driver.is_open and not (driver.is_running or self.objects.is_internal) and driver.worker.world_size > 1

    def _before_forward(self, root: nn.Module, arguments: tuple[Any, ...], keywords: dict[str, Any]) -> None:
        distributed = self.objects.distributed
        if self.driver.is_running and not distributed.is_following and self.driver.worker.world_size > 1:
            refuse(terms.WHOLE_WEIGHTS, user="a callback that runs the model")
        if not self._is_by_script or is_in_backward_pass():
            return
        if torch.is_grad_enabled():
            self.collectives.exchange(FORWARD)
            return
        if isinstance(root, DistributedDataParallel) and not root.will_sync_module_buffers():  # type: ignore[no-untyped-call]
            return
        if iterator := self.collectives.fetcher.find_reading():
            iterator.padding = max(iterator.padding, Padding.IF_AWAITED)
        distributed.inputs = (arguments, keywords)
        self.collectives.rendezvous.announce_evaluation(distributed.roots.index(root) + 1)
        distributed.inputs = None

    def _before_state_dict(self, *_: object) -> None:
        if self._is_by_script:
            self.collectives.exchange(STATE_DICT)
