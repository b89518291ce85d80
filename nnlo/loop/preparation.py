"""What `Run.prepare` does with each kind of object.

Lazy layers get their shapes later: from the script's first forward pass, or from a checkpoint.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any

from torch import Tensor, nn
from torch.nn.modules.lazy import LazyModuleMixin
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer
from torch.utils.data import DataLoader, IterableDataset, RandomSampler, SequentialSampler

from nnlo import combinations as terms
from nnlo.adapter import is_keras
from nnlo.checkpoint.take_over import earlier_fingerprint
from nnlo.combinations import check_rules, refuse
from nnlo.data.cut import SampleSizes
from nnlo.data.datasets.lengths import find_length
from nnlo.data.loader import mix_seed
from nnlo.errors import OptionsError
from nnlo.loop.collectives import Collectives
from nnlo.loop.distributed.adoption import Adoption
from nnlo.loop.distributed.models import unwrap
from nnlo.loop.gather.norms import synchronize_norms
from nnlo.loop.handover import Stage
from nnlo.loop.loaders import PreparedLoader
from nnlo.loop.objects import LoopObjects
from nnlo.loop.optimizer_state import OptimizerState
from nnlo.loop.rendezvous import PREPARE, START
from nnlo.loop.stepping.base import Stepping
from nnlo.manager.sharing import broadcast_model
from nnlo.model.inspect.saved_tensors import has_lazy_tensors
from nnlo.model.replica import place_model
from nnlo.observer import Feature, Observer
from nnlo.optim.saved_state import list_tables
from nnlo.optim.use import note_final_rates, note_training, read_use
from nnlo.optim.wrappers import is_plain, list_states, named_optimizers
from nnlo.options import build_options
from nnlo.runtime.rng import isolated_rng
from nnlo.tensors.named import list_places
from nnlo.training.config.checkpoint import CheckpointArguments
from nnlo.training.config.ranks import RanksArguments
from nnlo.training.seeds import GeneratorState

_LOADERS = (DataLoader, PreparedLoader)


class Preparation:
    """Implements `Run.prepare`: moves models to the device, hooks into optimizers, and wraps loaders."""

    def __init__(self, collectives: Collectives, stepping: Stepping) -> None:
        self._collectives = collectives
        self._stepping = stepping
        self._progress = collectives.progress
        self._driver = collectives.driver
        self._objects = collectives.state.objects
        self._fetcher = collectives.fetcher
        self._adoption = Adoption(self._driver, self._objects, collectives)
        self._progress.before_start += [partial(_check_shapes, self._objects), self._adoption.check_at_start]
        self._progress.awaits_first_loss = partial(awaits_first_loss, collectives)
        self._fetcher.on_part = self._follow_late_part
        self._moved: dict[Tensor, Tensor] = {}

    def prepare(self, given: Sequence[Any], trains: bool | None, ahead: int | None, sizes: Any) -> list[Any]:
        """Register the `given` objects with the run, and return them with loaders wrapped. See `Run.prepare`."""
        if ahead is not None and (not isinstance(ahead, int) or ahead < 0):
            raise OptionsError(f"run.prepare(): ahead must be a whole number, 0 or more, not {ahead!r}")
        loaders = [item for item in given if isinstance(item, _LOADERS)]
        if (trains, ahead) != (None, None) and not loaders:
            raise OptionsError("run.prepare(): train= and ahead= describe a DataLoader: give it in the same call")
        if sizes is not None:
            sizes = self._check_sizes(sizes, loaders, trains)
        self._collectives.tell_servers(PREPARE)
        self._progress.has_prepared = True
        if self._fetcher.first is None:
            self._stepping.note_prepare()
        for item in sorted(given, key=lambda item: not isinstance(item, nn.Module)):
            if isinstance(item, nn.Module):
                self._adoption.adopt(item)
                item = unwrap(item)
            if not (item is None or isinstance(item, _LOADERS) or item in self._objects):
                self._add(item)
        prepared = [
            self._fetcher.prepare(item, trains, ahead) if isinstance(item, _LOADERS) else item for item in given
        ]
        if sizes is not None:
            self._fetcher.sort_by_size(next(item for item in prepared if isinstance(item, PreparedLoader)), sizes)
        self._serve_if_complete()
        return prepared

    def _check_sizes(self, given: Any, loaders: Sequence[Any], trains: bool | None) -> SampleSizes:
        """Return the `sample_sizes` of the first of `loaders`. Raise OptionsError if they cannot be used."""
        if not loaders or trains is False:
            raise OptionsError("run.prepare(): sample_sizes= describes a training loader: give that in the same call")
        loader = loaders[0]
        is_unbatched = loader.batch_sampler is None and type(loader.sampler) in (SequentialSampler, RandomSampler)
        facts = {"--sample-sizes": True, terms.GENERATOR: is_unbatched or isinstance(loader.dataset, IterableDataset)}
        ranks = build_options(RanksArguments, self._collectives.options, {"split_batches": False})
        check_rules(ranks.facts() | facts)
        if Observer.current:
            Observer.current.see_obstacles(Feature.COLLATE_WHOLE, ["drop sample_sizes"])
        sizes = SampleSizes.of(given)
        if (samples := find_length(loader.dataset)) is not None:
            sizes.require_count(samples)
        return sizes

    def _serve_if_complete(self) -> None:
        """On a parameter server, leave the script and serve once a model, an optimizer and a loader are prepared.

        The server also begins to serve if the first worker starts training without another `prepare`.
        """
        driver = self._driver
        if self._objects.modules and self._objects.optimizers and self._fetcher.first:
            driver.servers.close()
            if driver.group is None:
                driver.serve()
        elif driver.group is None and driver.ask(partial(driver.servers.foresee, PREPARE, START)) == START:
            driver.serve()

    def _add(self, item: Any) -> None:
        if isinstance(item, nn.Module):
            self._place_model(item)
        elif isinstance(item, Optimizer):
            if isinstance(item, getattr(sys.modules.get("torch.distributed.optim"), "ZeroRedundancyOptimizer", ())):
                refuse(terms.ZERO_OPTIMIZER)
            self._objects.uses[item] = read_use([item])
            self._follow_move(item)
            if self._driver.handover.stage is not Stage.DONE:
                self._stepping.adopt(item)
                note_training(item)
                self._progress.at_finish.callback(note_final_rates, item)
        elif isinstance(item, GeneratorState.KINDS):
            item = GeneratorState(item)
        elif not (hasattr(item, "state_dict") and hasattr(item, "load_state_dict")):
            fix = "leave it out if it keeps no state, or else give it these two methods, so that checkpoints hold it"
            if hasattr(item, "__iter__") or hasattr(item, "__getitem__"):
                fix = "choose batches of your own by run.split() or run.worker"
            refuse(terms.UNKNOWN_OBJECT, kind=type(item).__name__, fix=fix)
        self._objects.add(item, self._progress.policy.moment)

    def _place_model(self, model: nn.Module) -> None:
        if is_keras(model, "Model"):
            refuse(terms.KERAS_LOOP)
        if isinstance(model, nn.DataParallel):
            refuse(terms.WRAPPED_MODEL, kind=type(model).__name__)
        before = list(model.parameters())
        place_model(model, self._driver.device)
        self._moved |= {old: new for old, new in zip(before, model.parameters(), strict=True) if new is not old}
        group = self._driver.group
        if group is None:
            return
        seeding = self._progress.seeding
        if len(group.peers) > 1:
            seeding.agree(self._collectives.exchange("prepares a model", seeding.seeds.base)[0].value)
            self._driver.ask(partial(broadcast_model, group.transport, model))
        _seed_lazy_layers(model, mix_seed(seeding.seeds.training, len(self._objects.modules)))
        if not self._progress.is_finished:
            self._progress.at_finish.enter_context(synchronize_norms(self._collectives, model))

    def _follow_late_part(self, until: ExitStack) -> None:
        """After training, synchronise BatchNorm layers only until `until` closes, so that models stay exportable."""
        if self._progress.is_finished and self._driver.is_open:
            for model in self._objects.modules:
                until.enter_context(synchronize_norms(self._collectives, model))

    def _follow_move(self, optimizer: Optimizer) -> None:
        """Point the optimizer at the parameters that replaced its own when a model moved, and move its state too."""
        for part in named_optimizers(optimizer).values():
            for group in part.param_groups:
                group["params"][:] = [self._moved.get(parameter, parameter) for parameter in group["params"]]
        for table in [*list_states(optimizer), *list_tables(optimizer).values()]:
            for old in self._moved.keys() & table.keys():
                table[self._moved[old]] = table.pop(old)
        may_lie_elsewhere = bool(optimizer.state) if is_plain(optimizer) else self._driver.device.type != "cpu"
        if may_lie_elsewhere:
            state = OptimizerState(optimizer)
            state.load(state.read(), keeps_dtypes=False)  # this moves the state to the device


def _seed_lazy_layers(model: nn.Module, seed: int) -> None:
    """Have the model's lazy layers draw their weights from `seed`, so that all workers' first gradients fit them."""
    for number, layer in enumerate(model.modules()):
        if isinstance(layer, LazyModuleMixin) and has_lazy_tensors(layer, recurse=False):
            _SeededStart(layer, mix_seed(seed, number))


class _SeededStart:
    """Seeds a lazy layer's initialisation, by a hook before and a hook after torch's own. Both run once."""

    def __init__(self, layer: nn.Module, seed: int) -> None:
        self._seed = seed
        self._stack = ExitStack()
        self._first = layer.register_forward_pre_hook(self._begin, prepend=True)
        self._last = layer.register_forward_pre_hook(self._end)

    def _begin(self, *_: object) -> None:
        self._first.remove()
        self._stack.enter_context(isolated_rng(self._seed))

    def _end(self, *_: object) -> None:
        self._last.remove()
        self._stack.close()


def awaits_first_loss(collectives: Collectives) -> bool:
    """Return whether the training cannot be set up before a forward pass. All workers call this.

    In a run that resumes, the lazy tensors get the checkpoint's shapes instead.
    """
    objects = collectives.state.objects
    owners = [owner for (owner, _), tensor in list_places(nn.ModuleList(objects.list_trained())) if is_lazy(tensor)]
    if collectives.driver.group is None or not owners:
        return False
    source = build_options(CheckpointArguments, collectives.options).source
    earlier = earlier_fingerprint(source, None) if collectives.driver.worker.rank == 0 else None
    shapes = collectives.exchange("starts with lazy layers", earlier and earlier.get("lazy_shapes", []))[0].value
    for tensor, shape in zip(objects.lazy_tensors, shapes or (), strict=False):
        if is_lazy(tensor) and shape is not None:
            tensor.materialize(shape)
            tensor.detach().zero_()
    return shapes is None and all(isinstance(owner, LazyModuleMixin) for owner in owners)


def _check_shapes(objects: LoopObjects) -> None:
    """Raise OptionsError if a trained model still has a lazy tensor."""
    for (owner, name), tensor in list_places(nn.ModuleList(objects.list_trained())):
        if is_lazy(tensor):
            raise OptionsError(
                f"'{name}' of the model's {type(owner).__name__} is lazy, and has no shape when the training starts: "
                "run one batch through that layer before run.prepare()"
            )
