"""Presents a Keras model as an ordinary torch module.

Keras copies a model by saving and loading it, which many models do not survive. So all copies of a `KerasModule` share
one Keras model. Each has tensors of its own, which it puts into Keras' variables for as long as it uses the model.
"""

from __future__ import annotations

import inspect
import keyword
import re
import threading
import weakref
from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import cached_property, partial
from typing import Any

import torch
from torch import Tensor, nn

from nnlo.adapter import WrappedModel, is_keras
from nnlo.errors import OptionsError
from nnlo.keras.backend import import_keras, suspend_swaps, swap_values
from nnlo.model.inputs import list_input_keys
from nnlo.tensors.placement import HOST, move_module
from nnlo.torch_compat import own_buffers, own_parameters

#: The parameter that makes a model which is not built yet a lazy module.
_UNBUILT = "unbuilt"


class _SharedModel:
    """The Keras model behind a `KerasModule` and its copies."""

    def __init__(self, model: Any) -> None:
        self.keras = import_keras()
        self.model = model
        self.lock = threading.RLock()
        self.variables: dict[str, Any] = {}
        self.own_tensors: dict[str, Tensor] = {}
        self.layers: list[Any] = []
        self.optimizers: weakref.WeakSet[Any] = weakref.WeakSet()
        self.seeds = _TorchSeeds()

    def __deepcopy__(self, memo: dict[int, Any]) -> _SharedModel:
        return self

    def find_variables(self) -> None:
        """Name the variables by position, as Keras' own names depend on what the process has built before."""
        self.layers = self.model._flatten_layers()
        for layer in self.layers:
            if getattr(layer, "stateful", False):
                raise OptionsError(
                    f"Keras layer '{layer.name}' is stateful, and a worker's batches do not follow one another: give "
                    "it stateful=False"
                )
            if is_keras(layer, "TorchModuleWrapper"):
                raise OptionsError(
                    f"Keras layer '{layer.name}' wraps a torch module: use Keras layers alone, or torch alone"
                )
        self.seeds.add_layers(self.layers)
        for position, variable in enumerate(self.model.weights):
            name = f"{position}_{re.sub(r'_[0-9]+$', '', variable.name).replace('.', '_')}"
            self.variables[name] = variable
            self.own_tensors[name] = variable._value


class KerasModule(WrappedModel):
    """A Keras model with parameters, buffers, and `train()` and `eval()` that work.

    Its trainable weights are the parameters, and all others the buffers; they are named "0_kernel", "1_bias" and so on.
    Attributes that it lacks, such as `layers`, are those of `keras_model`.

    Raises:
        OptionsError: If Keras has another backend than torch, or the model a layer that cannot be distributed.
    """

    def __init__(self, model: Any) -> None:
        super().__init__()
        self._shared = _SharedModel(model)
        self._original = weakref.ref(self)  # which a copy keeps
        self.input_names = _name_inputs(model)
        forward: Any = partial(KerasModule.forward, self)
        kind = inspect.Parameter.POSITIONAL_OR_KEYWORD
        forward.__signature__ = inspect.Signature([inspect.Parameter(name, kind) for name in self.input_names])
        vars(self)["forward"] = forward
        is_graph = hasattr(getattr(model, "_functional", model), "_inputs_struct")
        has_call = type(model).call is not self._shared.keras.Model.call
        is_built = all(layer.built for layer in model._flatten_layers(include_self=has_call))
        if is_graph or is_built or (model.built and model._called):
            self._take_weights()
        else:
            device = self._shared.keras.ops.zeros((0,)).device  # where Keras would create the weights
            unbuilt: Any = nn.UninitializedParameter(device=device)  # type: ignore[call-arg]
            self.register_parameter(_UNBUILT, unbuilt)

    @property
    def is_built(self) -> bool:
        """Whether it has its weights; a model without `keras.Input` gets them from the first batch."""
        return _UNBUILT not in own_parameters(self)

    def register_weights(self) -> None:
        """Take the weights that the Keras model has created to this module's device, unless it has them already."""
        if self.is_built:
            return
        device = self._find_device()
        self._take_weights()
        del own_parameters(self)[_UNBUILT]
        move_module(self, device)  # layers that were built earlier may be elsewhere

    def _take_weights(self) -> None:
        shared = self._shared
        if not shared.variables:
            shared.find_variables()
        trainable = {id(variable) for variable in shared.model.trainable_weights}
        for name, tensor in shared.own_tensors.items():
            is_trainable = id(shared.variables[name]) in trainable
            if self._original() is not self:
                tensor = nn.Parameter(tensor.detach().to("cpu", copy=True), is_trainable)
            if is_trainable:
                own_parameters(self)[name] = tensor
            else:
                own_buffers(self)[name] = tensor.requires_grad_(False)

    def _tensors(self) -> dict[str, Tensor]:
        own: dict[str, Any] = {**own_parameters(self), **own_buffers(self)}
        return {name: own[name] for name in self._shared.variables if name in own}

    def _find_device(self) -> torch.device:
        """Where the trained weights are, or will be created. An optimizer's copy leaves the frozen ones elsewhere."""
        parameters = list(self.parameters())
        trained = [parameter for parameter in parameters if parameter.requires_grad]
        return next((tensor.device for tensor in (*trained, *parameters, *self.buffers())), HOST)

    @property
    def keras_model(self) -> Any:
        """The Keras model. It has this module's weights until this attribute of a copy is read."""
        with self._shared.lock:
            for name, tensor in self._tensors().items():
                self._shared.variables[name]._value = tensor
        return self._shared.model

    @property
    def shared_model(self) -> Any:
        """The Keras model, with whichever weights it has."""
        return self._shared.model

    @property
    def variables_by_name(self) -> dict[str, Any]:
        """Keras' variable for each parameter and buffer."""
        return self._shared.variables

    def note_optimizer(self, optimizer: Any) -> None:
        """Have `place_optimizer_state` move the variables of this Keras optimizer."""
        self._shared.optimizers.add(optimizer)

    def place_optimizer_state(self) -> None:
        """Move the variables of the noted optimizers to the weights, unless this module is a copy."""
        if self._original() is not self:
            return
        device = self._find_device()
        for optimizer in self._shared.optimizers:
            for variable in optimizer.variables:
                if variable._value.device != device:
                    variable._value = nn.Parameter(variable._value.detach().to(device), variable.trainable)

    def find_parameters(self, tensors: Iterable[Tensor]) -> list[Tensor]:
        """This module's parameters for the `parameters()` of Keras' layers.

        A layer also lists tensors that are not trained, such as BatchNorm's statistics and the state of a dropout's
        seed: these are left out. And a layer always lists the tensors that it was built with, of which a copy of this
        module has counterparts. A trainable tensor that is not the model's stays, for the caller to refuse.
        """
        built_with = self._shared.own_tensors
        counterparts = {built_with[name]: tensor for name, tensor in self._tensors().items()}
        parameters = set(self.parameters())
        found = (counterparts.get(tensor, tensor) for tensor in tensors)
        return [tensor for tensor in found if tensor in parameters or tensor.requires_grad]

    def __getattr__(self, name: str) -> Any:
        try:
            return super().__getattr__(name)
        except AttributeError:
            if name.startswith("_") or "_shared" not in vars(self) or not hasattr(self._shared.model, name):
                raise
            return getattr(self.keras_model, name)

    @contextmanager
    def bound(self, replacements: Mapping[str, Tensor] | None = None) -> Iterator[Any]:
        """Yield the Keras model with this module's tensors or their `replacements`; no other thread can use it."""
        shared = self._shared
        tensors = self._tensors() | dict(replacements or {})
        with shared.lock, shared.keras.device(str(self._find_device())), shared.seeds.drawing():
            try:
                with swap_values([shared.variables[name] for name in tensors], list(tensors.values())):
                    yield shared.model
            except Exception as error:
                if causes := re.findall(r"\x1b\[1m(?!Exception enc)(.*?)\x1b\[0m", str(error), re.DOTALL):
                    error.args = (" ".join(causes[-1].split()),)  # Keras puts it below a line that names the layer
                raise

    @contextmanager
    def released(self) -> Iterator[None]:
        """Let another thread use the Keras model while this one waits, also in the middle of a call of the model."""
        shared = self._shared
        losses = [list(layer._losses) for layer in shared.layers]  # which each call of the model clears
        # A synchronised BatchNormalization has this worker's `PooledMoments`, and other virtual ranks bring theirs.
        moments = [(vars(layer), vars(layer).pop("_moments")) for layer in shared.layers if "_moments" in vars(layer)]
        with suspend_swaps(), ExitStack() as locks:
            with suppress(RuntimeError):  # which says that this thread holds the lock no more
                while True:
                    shared.lock.release()
                    locks.callback(shared.lock.acquire)
            yield
        for layer, own in zip(shared.layers, losses, strict=True):
            layer._losses[:] = own
        for attributes, method in moments:
            attributes["_moments"] = method

    def forward(self, *inputs: Any, **named: Any) -> Any:
        """The Keras model's output; several inputs are given in its order, or by their names."""
        x = self._pack_inputs(*inputs, **named)
        self.build_for(x)
        with self.bound() as model:
            return call_model(model, x, self.training)

    def has_sample_weights(self, batch: Any) -> bool:
        """Whether a batch is Keras' (x, y, sample_weight)."""
        is_triple = type(batch) in (list, tuple) and len(batch) == 3
        return is_triple and (len(self.input_names) == 1 or not isinstance(batch[0], torch.Tensor))

    def pack_batch(self, x: Any) -> Any:
        """The inputs of a batch, a tensor, a list or a dict, in the structure that the Keras model takes."""
        if isinstance(x, Mapping) and (len(self.input_names) > 1 or list(x) == list(self.input_names)):
            has_all = set(self.input_names) <= set(x)
            return self._pack_inputs(**{name: x[name] for name in (self.input_names if has_all else x)})
        is_arguments = isinstance(x, (list, tuple)) and (len(x) == 1 or len(self.input_names) > 1)
        return self._pack_inputs(*x) if is_arguments else self._pack_inputs(x)

    def _pack_inputs(self, *inputs: Any, **named: Any) -> Any:
        """The arguments of `forward` in the structure that the Keras model takes."""
        names = self.input_names
        if len(names) == 1 and len(inputs) == 1 and not named:
            [x] = inputs
            keys = list_input_keys(x) if isinstance(x, Mapping) else []
            return x[keys[0]] if len(keys) == 1 and _takes_tensor(self._shared.model) else x
        if len(inputs) + len(named) != len(names) or not named.keys() <= set(names[len(inputs) :]):
            given = ", ".join(named) or len(inputs)
            raise OptionsError(
                f"the Keras model takes the inputs {', '.join(names)}, not {given}: give it inputs with these names"
            )
        flat = [*inputs, *(named[name] for name in names[len(inputs) :])]
        structure = getattr(self._shared.model, "_inputs_struct", None)
        return flat[0] if structure is None else self._shared.keras.tree.pack_sequence_as(structure, flat)

    def build_for(self, x: Any) -> None:
        """Create the weights for inputs like `x`, unless it has them."""
        if not self._shared.variables:
            with self.bound() as model, torch.no_grad():
                call_model(model, x, training=False)
        self.register_weights()

    def _save_to_state_dict(self, destination: dict[str, Any], prefix: str, keep_vars: bool) -> None:
        super()._save_to_state_dict(destination, prefix, keep_vars or not self.is_built)

    def _load_from_state_dict(self, *arguments: Any, **keywords: Any) -> None:
        if self.is_built:
            super()._load_from_state_dict(*arguments, **keywords)

    def load_state_dict(self, state_dict: Mapping[str, Any], strict: bool = True, assign: bool = False) -> Any:
        if not self.is_built and self._shared.variables:  # by a copy
            self.register_weights()
        return super().load_state_dict(state_dict, strict, assign)

    @cached_property
    def constraints(self) -> dict[str, Callable[[Tensor], Tensor]]:
        """The constraint of each parameter that has one."""
        variables = self._shared.variables
        return {name: variables[name].constraint for name in own_parameters(self) if variables[name].constraint}

    def constrain(self, name: str, weights: Tensor) -> Tensor:
        """What the constraint of the parameter `name` makes of `weights`."""
        with torch.no_grad(), self._shared.keras.device(str(weights.device)):
            return self.constraints[name](weights)


def call_model(model: Any, x: Any, training: bool) -> Any:
    """Call a Keras model as its own steps do."""
    return model(x, training=training) if model._call_has_training_arg else model(x)


def name_outputs(model: Any, output: Any = None) -> list[str]:
    """The names of the tensors in a model's output; [""] for a tensor or a list from one that is not functional."""
    output = getattr(model, "_outputs_struct", None) if output is None else output
    return sorted(output) if isinstance(output, Mapping) else list(getattr(model, "output_names", None) or [""])


def _takes_tensor(model: Any) -> bool:
    """Whether a model with one input is known to take no dict. That is not known of a subclass."""
    structure = getattr(getattr(model, "_functional", model), "_inputs_struct", None)
    return hasattr(model, "_functional") if structure is None else not isinstance(structure, Mapping)


def _name_inputs(model: Any) -> tuple[str, ...]:
    """The names of a functional model's inputs as Python identifiers; any other model has one."""
    structure = getattr(model, "_inputs_struct", None)
    if structure is None:
        return ("inputs",)
    is_flat_dict = isinstance(structure, Mapping) and len(structure) == len(model.inputs)
    names = sorted(structure) if is_flat_dict else [tensor.name for tensor in model.inputs]
    return tuple(
        name if name.isidentifier() and not keyword.iskeyword(name) else f"input_at_{position}"
        for position, name in enumerate(names)
    )


class _Draws(threading.local):
    """The seeds of each stream that a thread has drawn since it took the model."""

    def __init__(self) -> None:
        self.depth = 0  # the thread's open calls of `_TorchSeeds.drawing`
        self.seeds: defaultdict[Hashable, list[Tensor]] = defaultdict(list)
        self.counts: Counter[Any] = Counter()  # how many of its stream's seeds each generator has taken


class _TorchSeeds:
    """Makes a model's `SeedGenerator`s, and Keras' global generator, draw their seeds from torch's generator.

    torch's generator differs between workers, and is in checkpoints.

    In Keras, generators with the same state give the same numbers: that is how two layers with one seed flip an image
    and its mask alike. So such generators share a stream of seeds here, which each of them reads from the start.
    """

    def __init__(self) -> None:
        self._global_generator = import_keras().random.SeedGenerator(0)
        self._streams: dict[Any, Hashable] = {self._global_generator: "global"}
        self._draws = _Draws()
        self._users = 0

    def add_layers(self, layers: Sequence[Any]) -> None:
        """Register the generators of these layers."""
        for layer in layers:
            for generator in layer._seed_generators:
                self._streams[generator] = tuple(generator.state.value.tolist())

    @contextmanager
    def drawing(self) -> Iterator[None]:
        """Within the body, the generators draw from torch's. The caller has to hold the model's lock."""
        from keras.src.backend.common import global_state

        previous = global_state.get_global_attribute("global_seed_generator")
        global_state.set_global_attribute("global_seed_generator", self._global_generator)
        for generator in self._streams:
            generator.next = partial(self._draw, generator)
        self._users += 1
        self._draws.depth += 1
        try:
            yield
        finally:
            self._users -= 1
            self._draws.depth -= 1
            if not self._draws.depth:
                self._draws.seeds.clear()
                self._draws.counts.clear()
            if not self._users:  # another thread may be waiting in the middle of a call of the model
                for generator in self._streams:
                    vars(generator).pop("next", None)
            global_state.set_global_attribute("global_seed_generator", previous)

    def _draw(self, generator: Any, ordered: bool = True) -> Tensor:
        seeds = self._draws.seeds[self._streams[generator]]
        position = self._draws.counts[generator]
        self._draws.counts[generator] += 1
        if position == len(seeds):
            seeds.append(torch.randint(1 << 30, (2,), dtype=torch.int32, device="cpu"))
        return seeds[position]
