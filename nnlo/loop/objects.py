"""The objects that a custom loop has prepared, and their state for checkpoints."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any
from weakref import WeakSet, WeakValueDictionary

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from nnlo.checkpoint.schedule_changes import (
    IMPLEMENTATION_KEYS,
    Change,
    compare_torch_settings,
    describe_settings,
    describe_start,
    name_setting,
)
from nnlo.combinations import BEST_WEIGHTS, OTHER_GROUPS, OTHER_OBJECTS, PLAIN_TENSOR, refuse
from nnlo.loop.diagnostics.replacements import Replacements
from nnlo.loop.distributed.models import DistributedModels
from nnlo.loop.optimizer_state import OptimizerState
from nnlo.migrations.compiled_names import rename_late_modules
from nnlo.model.local_state import refuse_parameters
from nnlo.optim.use import OptimizerUse
from nnlo.optim.wrappers import drives_any, list_states
from nnlo.storage.provenance import read_literals, spell_value
from nnlo.storage.serialize import Tree, load_object_state
from nnlo.tensors import module_state
from nnlo.tensors.loading.hooks import ENTRIES_KEY, describe_entries, run_load_hooks
from nnlo.tensors.loading.pruning import read_lagging_weights, write_lagging_weights
from nnlo.tensors.named import (
    as_real,
    find_parameter,
    is_persistent,
    list_places,
    name_parameters,
    named_tensors,
    uncompiled,
)
from nnlo.tensors.sharded import has_shards, is_sharded, local_part
from nnlo.tensors.structure import map_leaves
from nnlo.torch_compat import get_scale_tensor

#: The `EpochPolicy.moment` of objects that are prepared outside `Run.epochs` and `Run.steps`.
OUTSIDE_LOOP = "no epoch"
#: The entries of `LoopObjects.state_dict` that may be as large as a model.
LARGE_ENTRIES = ("modules", "optimizers", "late", "attached", "pruned")
#: The only key in the saved state of a module, unless that is its `state_dict`.
_MODULE_KEY = "nnlo.module"


class LoopObjects:
    """The models, the optimizers, and all else that has a `state_dict`, in the order in which they were prepared.

    Attributes:
        module: One module that holds all trained parameters; set when training starts.
        parts: The other objects and their attributes, as a GradScaler or a scheduler in a wrapper.
        lazy_tensors: The tensors that were lazy when their models were prepared.
        initial_settings: The numbers and switches in the optimizers' groups when they were prepared, by `name_setting`.
        uses: What each optimizer had been through before it was prepared, or before the saved run.
        scheduler_starts: For each of `first_others`, what `note_schedulers` has kept; None if it is no scheduler.
        distributed: The submodules that use DDP or FSDP.
        restored_checks: Run once by `end_restoring`, when the script has had time to repeat its changes of `module`.
        kept_with_best: The untrained models that get their best weights too; None if the run keeps no best weights.
        replacements: What is known of the optimizers that the loop prepares in the place of others.
        is_internal: Whether nnlo itself, and not the script, is saving or loading a state.
    """

    module: nn.Module

    def __init__(self) -> None:
        self._modules: list[nn.Module] = []
        self._released_modules: WeakValueDictionary[int, nn.Module] = WeakValueDictionary()
        self._released_optimizers: WeakSet[Optimizer] = WeakSet()
        self.optimizers: list[Optimizer] = []
        self.others: list[Any] = []
        self.parts: list[Any] = []
        self.lazy_tensors: list[Any] = []
        self.distributed = DistributedModels()
        self.kept_with_best: nn.ModuleList | None = None
        self.is_internal = False
        self.restored_checks = ExitStack()
        self.initial_settings: dict[str, str] = {}
        self.uses: dict[Optimizer, OptimizerUse] = {}
        self.scheduler_starts: list[Tree | None] = []
        self._sharded_parameters: dict[nn.Module, list[nn.Parameter]] = {}  # a forward pass swaps those of the module
        self._optimizer_states: dict[Optimizer, OptimizerState] = {}
        self._has_begun = False
        # What the script had prepared when the training began.
        self.first_modules: list[nn.Module] = []  # without a trained parameter
        self.first_optimizers: list[Optimizer] = []
        self.first_others: list[Any] = []
        self._late: dict[str, dict[str, list[Any]]] = {}  # prepared during the training, by class and moment
        self._saved_late: dict[str, Tree] = {}
        self._late_changes: list[Change] = []
        self.replacements = Replacements()

    def __contains__(self, item: object) -> bool:
        prepared = (*self.modules, *self.optimizers, *self._released_optimizers, *self.others)
        return any(item is other for other in prepared)

    @property
    def modules(self) -> list[nn.Module]:
        """The prepared models; after `release`, only the models that the script still has."""
        return [*self._released_modules.values(), *self._modules] if self._released_modules else self._modules

    def release(self) -> None:
        """Once the training is finished, stop keeping the prepared objects alive."""
        self._released_modules = WeakValueDictionary(enumerate(self.modules))
        self._released_optimizers.update(self.optimizers)
        self._modules = []
        self.module = nn.Module()
        self.kept_with_best = None
        self.optimizers.clear()
        self.others.clear()
        self.parts.clear()
        self.lazy_tensors.clear()
        self.uses.clear()
        self._optimizer_states.clear()
        for objects in self._list_first().values():
            objects.clear()
        self._late.clear()
        self.replacements = Replacements()

    @contextmanager
    def internal_call(self) -> Iterator[None]:
        """Set `is_internal` within this context."""
        self.is_internal = True
        try:
            yield
        finally:
            self.is_internal = False

    def add(self, item: Any, moment: str) -> None:
        """Register a prepared object. `moment`, such as "epoch 3", matches it with its saved state after a resume."""
        if isinstance(item, nn.Module):
            if self.kept_with_best is not None and {*item.parameters()} - {*nn.ModuleList(self.modules).parameters()}:
                refuse(BEST_WEIGHTS, fault="a model is prepared after the training has begun")
            self._modules.append(item)
            self.lazy_tensors += filter(is_lazy, named_tensors(item).values())
            if has_shards(item):
                self._sharded_parameters[item] = list(item.parameters())
        elif isinstance(item, Optimizer):
            self._note_settings(item)
            if self._has_begun:
                self.replacements.note_new(item, moment, self.first_optimizers)
            self.uses.setdefault(item, OptimizerUse())
            self.optimizers.append(item)
            self._optimizer_states[item] = OptimizerState(item)
        else:
            self.others.append(item)
            self.parts += [item, *getattr(item, "__dict__", {}).values()]
        if self._has_begun:
            self._late.setdefault(_name_class(item), {}).setdefault(moment, []).append(item)

    def _note_settings(self, optimizer: Optimizer) -> None:
        first = sum(len(known.param_groups) for known in self.optimizers)
        for number, group in enumerate(optimizer.param_groups, first):
            for name, value in group.items():
                if isinstance(value, Tensor) and name in ("lr", "initial_lr"):
                    value = value.item()
                if isinstance(value, int | float | tuple) and name not in IMPLEMENTATION_KEYS:
                    self.initial_settings[name_setting(number, name)] = spell_value(value)

    def read_initial_rates(self, settings: Tree, number: int, keys: Sequence[str] = ("initial_lr", "lr")) -> list[Any]:
        """Return for each group of optimizer `number` the first of `keys` in `initial_settings`; None for none."""
        values = read_literals(settings)
        names = [[name_setting(group, key) for key in keys] for group in self.number_groups(number)]
        return [next((values[name] for name in own if name in values), None) for own in names]

    def number_groups(self, number: int) -> range:
        """Return the numbers that `name_setting` takes for the groups of one of `first_optimizers`."""
        counts = [len(optimizer.param_groups) for optimizer in self.first_optimizers]
        return range(sum(counts[:number]), sum(counts[: number + 1]))

    def _list_first(self) -> dict[str, list[Any]]:
        """Return the objects that the script had prepared when the training began, by their keys in a checkpoint."""
        return {"modules": self.first_modules, "optimizers": self.first_optimizers, "others": self.first_others}

    def note_schedulers(self) -> None:
        """Keep the schedulers as they are before the training, by which a resumed run tells what has changed."""
        for item in self.first_others:
            numbers = [number for number, one in enumerate(self.first_optimizers) if drives_any(item, [one])]
            state = self._save(item) if numbers else None
            start = describe_start(item, state) | {"optimizer": numbers[0]} if isinstance(state, Mapping) else None
            self.scheduler_starts.append(start)
            if start:
                optimizer = self.first_optimizers[numbers[0]]
                self.uses[optimizer] = self.uses[optimizer].with_scheduler(start["position"])

    def list_optimized(self) -> list[nn.Parameter]:
        """Return the parameters of all prepared optimizers; without an optimizer, the parameters of all models."""
        if not self.optimizers:
            return list(dict.fromkeys(part for module in self.modules for part in self._list_parameters(module)))
        return list_parameters(*self.optimizers)

    def read_loss_scale(self, device: torch.device) -> Tensor | None:
        """Return an enabled GradScaler's scale as a tensor, or None. Unlike `get_scale`, it needs no device sync."""
        for part in self.parts:
            if isinstance(part, torch.amp.GradScaler):
                return part.scale(torch.ones((), dtype=torch.float32, device=device)) if part.is_enabled() else None
        return None

    def get_own_loss_scale(self) -> Tensor | None:
        """Return the very tensor by which a GradScaler multiplies the loss, or None."""
        scalers = (part for part in self.parts if isinstance(part, torch.amp.GradScaler))
        return next(map(get_scale_tensor, scalers), None)

    def list_trained(self) -> list[nn.Module]:
        """Return the models that have an optimized parameter, which excludes a teacher or a moving average."""
        optimized = set(self.list_optimized())
        return [module for module in self.modules if not optimized.isdisjoint(self._list_parameters(module))]

    def _list_parameters(self, module: nn.Module) -> Iterable[nn.Parameter]:
        return self._sharded_parameters.get(module) or module.parameters()

    def list_replicated(self) -> list[nn.Parameter]:
        """Return the optimized parameters that require a gradient and are not sharded across the workers.

        They are in the models' order, since that of an optimizer which was given a set differs between the workers.
        """
        optimized = dict.fromkeys(self.list_optimized())
        ordered = dict.fromkeys(part for module in self.modules for part in self._list_parameters(module)) | optimized
        return [part for part in ordered if part in optimized and part.requires_grad and not is_sharded(part)]

    def measure_optimizer_states(self) -> list[float]:
        """Return the L1 norm of each unsharded tensor in the optimizers' states, to compare them between workers."""
        tables = [table for optimizer in self.optimizers for table in list_states(optimizer)]
        states = [state for table in tables for state in table.values() if isinstance(state, dict)]
        values = (value for state in states for value in state.values())
        return [sum_tensors([value])[0][1] for value in values if type(value) is Tensor]

    def begin_training(self) -> None:
        """Record which objects exist when training starts, and combine all trained parameters in `module`."""
        trained = self.list_trained()
        self._has_begun = True
        self.first_modules = [one for one in self.modules if id(one) not in map(id, trained)]  # metrics overload ==
        self.first_optimizers = list(self.optimizers)
        self.first_others = list(self.others)
        known = set(nn.ModuleList(trained).parameters())
        loose = [parameter for parameter in dict.fromkeys(self.list_optimized()) if parameter not in known]
        if not all(isinstance(parameter, nn.Parameter) for parameter in loose):
            refuse(PLAIN_TENSOR)
        if loose:
            trained.append(nn.ParameterList(loose))
        self.module = trained[0] if len(trained) == 1 else module_state.ModelList(trained)

    def sum_weights(self) -> list[list[float]]:
        """Return the sum and the L1 norm of each trained, unsharded parameter, as a cheap checksum of the weights."""
        return sum_tensors(self.list_replicated())

    def name(self, parameter: nn.Parameter) -> str:
        """Describe a parameter for a message: by its quoted name, or by its shape if no prepared model has it."""
        names = (name for module in self.modules for name, item in module.named_parameters() if item is parameter)
        return next((f"'{name}'" for name in names), f"a parameter of the shape {tuple(parameter.shape)}")

    def list_attached(self) -> dict[str, Tensor]:
        """Return the same-shaped tensors that the script has attached to parameters, such as `weight.org`, by name."""
        return {
            f"{name}.{key}": value
            for name, parameter in self.module.named_parameters()
            for key, value in vars(parameter).items()
            if not key.startswith("_")
            and type(value) is Tensor
            and value.shape == parameter.shape
            and value.layout is torch.strided
        }

    def save_tensors(self, with_parameters: bool) -> Callable[[], None]:
        """Copy the trained models' buffers, and optionally parameters; return a function that restores them.

        The function writes the values in place, unnoticed by autograd.
        """
        saved: dict[tuple[nn.Module, str], Tensor] = {}
        for place, tensor in list_places(nn.ModuleList(self.list_trained())):
            is_wanted = with_parameters or not isinstance(tensor, nn.Parameter)
            if is_wanted and not is_lazy(tensor) and tensor.layout is torch.strided and 0 not in tensor.stride():
                saved[place] = local_part(tensor).clone()

        def restore() -> None:
            for (module, name), values in saved.items():
                if (tensor := getattr(module, name)) is not None and local_part(tensor).shape == values.shape:
                    local_part(tensor).copy_(values)

        return restore

    def save_small_states(self) -> Callable[[], None]:
        """Copy the optimizers' settings, the schedulers, the metrics and the like, and return what restores them."""
        groups = [group for optimizer in self.optimizers for group in optimizer.param_groups]
        settings = [copy_tree({key: value for key, value in group.items() if key != "params"}) for group in groups]
        states = [(item, copy_tree(self._save(item))) for item in (*self.others, *self._list_meters())]

        def restore() -> None:
            for item, saved in states:
                self._load(item, saved)
            for group, saved in zip(groups, settings, strict=True):
                group.update(saved)

        return restore

    def state_dict(self) -> Tree:
        """Return the objects' states for a checkpoint, without the weights of `module`, which the roles save.

        The keys are part of the file format.
        """
        state: Tree = {"initial_settings": self.initial_settings, "schedulers": self.scheduler_starts}
        state["optimizer_uses"] = [self.uses[optimizer]._asdict() for optimizer in self.first_optimizers]
        for kind, objects in self._list_first().items():
            state[kind] = [[_name_class(item), self._save(item)] for item in objects]
        state["meters"] = [[_name_class(item), self._save(item)] for item in self._list_meters()]
        state["late"] = {}
        for name, moments in self._late.items():  # only the objects of the last epoch or step that has prepared any
            within = [moment for moment in moments if moment != OUTSIDE_LOOP]
            kept = {moment: objects for moment, objects in moments.items() if moment not in within[:-1]}
            is_renewed = len(within) > 1
            state["late"][name] = [{moment: list(map(self._save, kept[moment])) for moment in kept}, is_renewed]
        if replacements := self.replacements.state_dict(self.first_optimizers):
            state["replacements"] = replacements
        state["attached"] = self.list_attached()
        if lagging := read_lagging_weights(self.module):
            state["pruned"] = lagging
        state["trainable"] = [parameter.requires_grad for parameter in self.module.parameters()]
        state["parameter_names"] = list(name_parameters(self.module))
        names = {parameter: name for name, parameter in self.module.named_parameters()}
        state["groups"] = [
            [[names.get(parameter) for parameter in group["params"]] for group in optimizer.param_groups]
            for optimizer in self.first_optimizers
        ]
        return state

    def _save(self, item: Any) -> Tree:
        with self.internal_call():
            if isinstance(item, nn.Module):
                return _save_module(item)
            return self._optimizer_states[item].read() if isinstance(item, Optimizer) else item.state_dict()

    def _list_meters(self) -> list[nn.Module]:
        """Return the prepared modules without parameters, such as metrics, whose state differs between workers."""
        return [module for module in self.first_modules if next(module.parameters(), None) is None]

    def load_state_dict(self, state: Tree) -> None:
        """Load a result of `state_dict`. Raise OptionsError if it was saved for other prepared objects."""
        self.initial_settings = state["initial_settings"]
        for optimizer, groups in zip(self.first_optimizers, state["groups"], strict=False):
            self._add_groups(optimizer, groups[len(optimizer.param_groups) :])
        for kind, objects in self._list_first().items():
            before = [name for name, _ in state[kind]]
            names = list(map(_name_class, objects))
            if before != names:
                refuse(OTHER_OBJECTS, saved=", ".join(before) or "nothing", prepared=", ".join(names) or "nothing")
            for item, (_, saved) in zip(objects, state[kind], strict=True):
                self._load(item, saved)
        for item, (_, saved) in zip(self._list_meters(), state["meters"], strict=False):
            self._load(item, saved)
        self._saved_late = dict(state["late"])
        self.replacements.load_state_dict(state.get("replacements", {}), self.first_optimizers)
        for path, value in state["attached"].items():
            name, _, key = path.rpartition(".")
            parameter = find_parameter(self.module, name)
            setattr(parameter, key, value.to(parameter.device, copy=True))
        write_lagging_weights(self.module, state.get("pruned", {}))

    @contextmanager
    def edit_saved_optimizer(self, state: Tree, number: int) -> Iterator[None]:
        """Load one of the optimizers in a result of `state_dict`, and put it back there as the body has left it."""
        optimizer = self.first_optimizers[number]
        entries = list(state["optimizers"])  # the list may be that of other workers too
        name, saved = entries[number]
        self._add_groups(optimizer, state["groups"][number][len(optimizer.param_groups) :])
        self._load(optimizer, saved)
        yield
        entries[number] = [name, self._save(optimizer)]
        state["optimizers"] = entries

    def load_trainable(self, state: Tree) -> None:
        """Restore each parameter's `requires_grad` from the checkpoint's `state`."""
        parameters = name_parameters(self.module)
        flags = dict(zip(state.get("parameter_names", parameters), state["trainable"], strict=False))
        for name in parameters.keys() & flags.keys():
            parameters[name].requires_grad = flags[name]

    def _add_groups(self, optimizer: Optimizer, groups: list[list[str]]) -> None:
        """Add to `optimizer` the parameter groups that the saved run had added, given their parameters' names."""
        for names in groups:
            if not all(names):
                refuse(OTHER_GROUPS)
            held = set(list_parameters(optimizer))
            if replaced := [name for name in names if find_parameter(self.module, name) in held]:
                refuse_parameters(replaced=replaced)
            optimizer.add_param_group({"params": [find_parameter(self.module, name) for name in names]})

    def load_late_objects(self) -> None:
        """Load the saved states of objects that were prepared during training, if they have been prepared again."""
        rename_late_modules(self._saved_late, [name for name in map(_name_class, self.modules) if name in self._late])
        for name, (saved, _) in self._saved_late.items():
            moments = self._match_moments(name)
            for moment, states in saved.items():
                for item, state in zip(moments.get(moment, ()), states, strict=False):
                    if isinstance(item, LRScheduler) and isinstance(state, Mapping):  # its settings are overridden
                        start = describe_start(item, self._save(item))
                        if settings := compare_torch_settings(state, item, start):
                            self._late_changes.append(describe_settings(start["name"], settings))
                    self._load(item, state)

    def _match_moments(self, name: str) -> dict[str, list[Any]]:
        """Return the objects of class `name` that were prepared during training, keyed as their saved states are.

        An object that the loop prepares only once, as `if epoch >= 5`, comes at a later moment after a resume.
        """
        saved, is_renewed = self._saved_late[name]
        moments = dict(self._late.get(name, {}))
        last = next(reversed(saved))
        new = [moment for moment in moments if moment not in saved]
        if new and last not in moments and self.replacements.is_same(name, new[-1], default=not is_renewed):
            moments[last] = moments.pop(new[-1])
        return moments

    def end_restoring(self) -> list[str]:
        """Stop loading saved states into newly prepared objects, and return warnings about unmatched states."""
        self.restored_checks.close()
        warnings = [
            f"{new} goes on as {old}, since it was prepared during the training: to change it, prepare it before"
            for old, new in self._late_changes
        ]
        self._late_changes = []
        for name, (saved, is_renewed) in self._saved_late.items():
            moments = self._match_moments(name)
            last = next(reversed(saved))
            if last not in moments and not (moments and is_renewed):
                warnings.append(
                    f"the {name} that the loop had prepared in {last} is missing: prepare it again, before the first "
                    "run.backward() of the resumed run"
                )
            elif last in moments and last not in self._late[name]:
                warnings.append(f"a new {name} gets the state of the object that the loop had prepared in {last}")
                self._late[name] = moments
        self._saved_late = {}
        return warnings

    def _load(self, item: Any, saved: Tree) -> None:
        with self.internal_call():
            if isinstance(item, Optimizer):
                self._optimizer_states[item].load(saved)
            elif isinstance(item, nn.Module):
                _load_module(item, saved)
            else:
                load_object_state(item, saved)


def _name_class(item: object) -> str:
    return type(uncompiled(item) if isinstance(item, nn.Module) else item).__name__


def _save_module(module: nn.Module) -> Tree:
    """Return the state of a module that is not trained, without the buffers that are not persistent."""
    if has_shards(module):
        return module_state.read_state_dict(module)
    tensors = {name: one for name, one in module_state.list_tensors(module).items() if is_persistent(module, name)}
    state: Tree = {_MODULE_KEY: [tensors, module_state.encode_extra(module_state.read_extra(module))]}
    if entries := describe_entries(module):
        state[ENTRIES_KEY] = entries
    return state


def _load_module(module: nn.Module, saved: Tree) -> None:
    if _MODULE_KEY not in saved:
        module_state.load_state_dict(module, saved)
        return
    tensors, extra = saved[_MODULE_KEY]
    module_state.check_parameters(module, tensors, "that of the checkpoint")
    module_state.write_tensors(module, tensors)
    if unknown := tensors.keys() - module_state.list_tensors(module).keys():
        refuse(OTHER_OBJECTS, saved=f"a model with '{min(unknown)}'", prepared="one without it")
    module_state.write_encoded_extra(module, extra)
    run_load_hooks(module, saved.get(ENTRIES_KEY))


def list_parameters(*optimizers: Optimizer) -> list[nn.Parameter]:
    return [parameter for optimizer in optimizers for group in optimizer.param_groups for parameter in group["params"]]


def copy_tree(tree: Tree) -> Tree:
    """Like `deepcopy`, which refuses a tensor that has a graph."""
    return copy.deepcopy(map_leaves(tree, lambda leaf: isinstance(leaf, Tensor), Tensor.detach))


def sum_tensors(tensors: Iterable[Tensor]) -> list[list[float]]:
    """Return the sum and the L1 norm of each tensor, as a cheap checksum."""
    parts = (as_real(tensor.detach()).float() for tensor in tensors)
    sums = [torch.stack([part.sum(), part.norm(1)]) for part in parts]
    return torch.stack(sums).nan_to_num().tolist() if sums else []
