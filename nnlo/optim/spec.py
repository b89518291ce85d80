"""Describes an optimizer, given by name, as a class or as a function of the model, and builds it."""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable, Mapping, Sequence, Sized
from dataclasses import dataclass, field
from functools import cache, cached_property, partial
from numbers import Real
from typing import Any, ClassVar, TypeGuard

import torch
from torch import Tensor, nn

from nnlo.errors import OptionsError
from nnlo.optim.clip import NO_CLIP, Clip
from nnlo.optim.flat_optimizer import KERNELS, FlatOptimizer, Kernel, ParameterSlice
from nnlo.optim.fusing import FUSED_TYPES
from nnlo.optim.groups import GROUPS_SOURCE, OptimizedModel, ParameterGroup
from nnlo.optim.module_optimizer import ClosureOptimizer, ModuleOptimizer
from nnlo.optim.muon import Muon, create_muon
from nnlo.optim.optimizer_set import as_list
from nnlo.optim.scheduler_config import drop_schedulers
from nnlo.optim.wrappers import read_defaults
from nnlo.options import flag_of, to_python_number
from nnlo.registry import Registry
from nnlo.tensors.named import find_parameter
from nnlo.torch_compat import skip_compiler_import

#: An optimizer as users give it: a name, a class, or a function from the model to an optimizer.
GivenOptimizer = str | Callable[..., Any]
#: Arguments that say how torch runs a step; users cannot set them.
_INTERNAL_ARGUMENTS = {"foreach", "fused", "capturable", "differentiable", "maximize"}
SETTING_ALIASES = {"learning_rate": "lr", "epsilon": "eps"}
#: The name that stands for the model's own function `get_optimizer`.
MODEL_OPTIMIZER = "get_optimizer"
#: Settings that have a command-line flag of their own.
SETTINGS_WITH_FLAG = {"lr", "momentum", "weight_decay"}


@dataclass(frozen=True)
class OptimizerKind:
    """An entry in the registry: torch's class, the settings that the name implies, and defaults.

    `is_flat`: the class treats all elements alike, so that it can step the flat vector as one parameter.
    """

    torch_class: type[torch.optim.Optimizer]
    fixed: Mapping[str, Any] = field(default_factory=dict)
    defaults: Mapping[str, Any] = field(default_factory=dict)
    is_flat: bool = True

    @cached_property
    def arguments(self) -> Mapping[str, Any]:
        """The arguments of torch's class, and its defaults for them."""
        known = inspect.signature(self.torch_class.__init__).parameters
        return {name: parameter.default for name, parameter in known.items()}

    @cached_property
    def takes_any_keyword(self) -> bool:
        """Whether the class has `**keywords`, and so checks them itself."""
        return inspect.getfullargspec(self.torch_class.__init__).varkw is not None

    def parameters(self) -> list[str]:
        """The keywords that a user may set."""
        internal = _INTERNAL_ARGUMENTS if self.is_flat else set()
        return [name for name in list(self.arguments)[2:] if name not in internal | set(self.fixed)]

    def create(self, module: nn.Module, params: list[Any], settings: Mapping[str, Any]) -> torch.optim.Optimizer:
        """An optimizer of this kind for `params`, which are parameters of `module` or groups of them."""
        if self.torch_class is Muon:
            return create_muon(module, params, settings)
        return self.torch_class(params, **self.fixed, **settings)

    @cached_property
    def has_fused(self) -> bool:
        """Whether this version of torch has a fused step for this class on the CPU."""
        known = self.torch_class in (torch.optim.SGD, torch.optim.Adam, torch.optim.AdamW, torch.optim.Adagrad)
        return known and self._try_fused_steps(None) is not None

    def find_fused(self, device: torch.device) -> tuple[bool, Kernel | None]:
        """`has_fused` and `kernel` for a device; an accelerator may lack steps that the CPU has."""
        if device.type == "cpu" or not self.has_fused:
            return self.has_fused, self.kernel
        result = self._try_fused_steps(None, device)
        agrees = self.kernel is not None and self._try_fused_steps(self.kernel, device) == result
        return result is not None, self.kernel if agrees else None

    @cached_property
    def kernel(self) -> Kernel | None:
        """The direct call of the fused step; None unless it does what the public `step()` of this torch does."""
        kernel = KERNELS.get(self.torch_class)
        result = self._try_fused_steps(kernel) if kernel else None
        return kernel if result is not None and result == self._try_fused_steps(None) else None

    @skip_compiler_import()
    def _try_fused_steps(self, kernel: Kernel | None, device: torch.device | str = "cpu") -> list[float] | None:
        """A small vector after three fused steps, by `kernel` or by torch's class; None if they fail."""
        vector = torch.linspace(-1, 2, 19, dtype=torch.float32, device=device)
        part = ParameterSlice(torch.nn.Parameter(vector), 0, 0, len(vector), is_whole=True)
        settings: dict[str, Any] = {**self.defaults, **self.fixed, "lr": 0.1, "weight_decay": 0.1, "fused": True}
        try:
            optimizer = FlatOptimizer(self.torch_class([part.parameter], **settings), [part], NO_CLIP, kernel)
            for _ in range(3):
                optimizer.step(vector, vector.square())
        except (AttributeError, LookupError, OptionsError, RuntimeError, TypeError):
            return None
        return vector.tolist()


def check_optimizer(optimizer: GivenOptimizer) -> GivenOptimizer:
    """Return a name, a class or a function as it is. Raises OptionsError for anything else."""
    if not (isinstance(optimizer, str) or callable(optimizer)):
        if hasattr(optimizer, "step") and not isinstance(optimizer, torch.optim.Optimizer):
            raise OptionsError(f"optimizer: {type(optimizer).__name__} is no torch.optim.Optimizer: make it a subclass")
        raise OptionsError(
            f"optimizer must be a name, a class or a function of the model, not {type(optimizer).__name__}: give, for "
            "example, lambda model: torch.optim.Adam(model.parameters())"
        )
    return optimizer


def optimizer_name(optimizer: GivenOptimizer) -> str:
    """What histories, checkpoints and messages call an optimizer."""
    if isinstance(optimizer, str):
        return optimizer
    named = optimizer.func if isinstance(optimizer, partial) else optimizer
    return getattr(named, "__name__", type(named).__name__).lower()


#: The optimizers of torch, by their names in lower case.
_TORCH_CLASSES: Mapping[str, type[torch.optim.Optimizer]] = {
    name.lower(): value
    for name, value in vars(torch.optim).items()
    if isinstance(value, type) and torch.optim.Optimizer in value.__mro__[1:]
}


class OptimizerRegistry(Registry[OptimizerKind]):
    """Lists the registered optimizers, and also accepts all others of torch, and the model's."""

    def __contains__(self, name: object) -> bool:
        return super().__contains__(name) or name in (*_TORCH_CLASSES, MODEL_OPTIMIZER)

    def canonical(self, name: str) -> str:
        return name if name in (*_TORCH_CLASSES, MODEL_OPTIMIZER) else super().canonical(name)

    def __getitem__(self, name: str) -> OptimizerKind:
        if name in _TORCH_CLASSES and not super().__contains__(name):
            return OptimizerKind(Muon if name == "muon" else _TORCH_CLASSES[name], is_flat=False)
        return super().__getitem__(name)


OPTIMIZERS = OptimizerRegistry("optimizer")
OPTIMIZERS.register("sgd", OptimizerKind(torch.optim.SGD, defaults={"lr": 0.01}))
OPTIMIZERS.register("momentum", OptimizerKind(torch.optim.SGD, defaults={"lr": 0.01, "momentum": 0.9}))
OPTIMIZERS.register(
    "nesterov", OptimizerKind(torch.optim.SGD, fixed={"nesterov": True}, defaults={"lr": 0.01, "momentum": 0.9})
)
OPTIMIZERS.register("adam", OptimizerKind(torch.optim.Adam))
OPTIMIZERS.register("adamw", OptimizerKind(torch.optim.AdamW))
OPTIMIZERS.register("rmsprop", OptimizerKind(torch.optim.RMSprop))
OPTIMIZERS.register("adadelta", OptimizerKind(torch.optim.Adadelta))
OPTIMIZERS.register("adagrad", OptimizerKind(torch.optim.Adagrad))


@dataclass(frozen=True)
class OptimizerSpec:
    """The name and settings of an optimizer, checked; `build` creates the optimizer for a vector.

    `source` is the user's class or function, if the name does not tell it.
    """

    name: str
    settings: Mapping[str, Any]
    fused: bool = True
    clip: Clip = NO_CLIP
    source: Callable[..., Any] | None = None
    applies_constraints: ClassVar[bool] = False

    @classmethod
    def of(
        cls, name: GivenOptimizer, settings: Mapping[str, Any], fused: bool = True, clip: Clip = NO_CLIP
    ) -> OptimizerSpec:
        """Check an optimizer and its `settings`, the arguments of torch's class. Raises OptionsError.

        `name` is in OPTIMIZERS, in any case, or is a class or a function of the model. With `fused`, torch's fused step
        is used where there is one.
        """
        source = None if isinstance(name, str) else name
        name = OPTIMIZERS.canonical(name.lower()) if isinstance(name, str) else optimizer_name(name)
        if isinstance(source, partial) and _is_optimizer_class(source.func) and not source.args:
            settings = {**source.keywords, **settings}
            source = source.func
        is_named_class = name in _TORCH_CLASSES and source is OPTIMIZERS[name].torch_class
        if is_named_class and not settings.keys() & _INTERNAL_ARGUMENTS:
            if not settings.keys() & {"lr", "learning_rate"}:  # a class has torch's default, which "sgd" has not
                settings = {"lr": OPTIMIZERS[name].arguments["lr"], **settings}
            source = None
        kind = cls(name, {}, source=source).kind
        defaults = kind.defaults if kind else {}
        spec = cls(name, {**defaults, **_normalize_settings(name, kind, settings)}, fused, clip, source)
        if spec.is_flat:
            spec.build(torch.zeros(1, device="cpu"))
        return spec

    @property
    def kind(self) -> OptimizerKind | None:
        """The class of the optimizer; None for a function."""
        if self.source is None:
            return None if self.name == MODEL_OPTIMIZER else OPTIMIZERS[self.name]
        return OptimizerKind(self.source, is_flat=False) if _is_optimizer_class(self.source) else None

    @property
    def is_flat(self) -> bool:
        """Whether it steps the flat vector as a whole; otherwise `build` needs the groups of a model."""
        return self.kind is not None and self.kind.is_flat

    @property
    def rate(self) -> float:
        """The learning rate in the settings, or else the default of the class; NaN if neither is a number."""
        rate = self.settings.get("lr", self.kind and self.kind.arguments.get("lr"))
        return float(rate) if _is_number(rate) else math.nan

    def may_decay(self, groups: Sequence[ParameterGroup]) -> bool:
        """Whether it may shrink weights whose gradient is 0."""
        if not self.is_flat:
            return True
        general = self.settings.get("weight_decay", OPTIMIZERS[self.name].arguments.get("weight_decay"))
        return any(group.settings.get("weight_decay", general) for group in groups or [ParameterGroup({}, ())])

    @skip_compiler_import()
    def build(self, vector: Tensor, groups: OptimizedModel | Sequence[ParameterGroup] = ()) -> FlatOptimizer:
        """An optimizer for `vector`, shape (n,); `groups`, if there are any, cover all of it. Raises OptionsError."""
        model = None
        if isinstance(groups, OptimizedModel):
            model = groups
            groups = model.groups
            if isinstance(model.optimizers, FlatOptimizer):
                return model.optimizers
        if not self.is_flat:
            if model is None:
                raise OptionsError(f"optimizer '{self.name}' needs the model: build it with the job's groups")
            wrapper = ClosureOptimizer if model.needs_closure else ModuleOptimizer
            return self._wrap(wrapper, model, model, vector.device)
        kind = OPTIMIZERS[self.name]
        fused, kernel = kind.find_fused(vector.device) if self.fused and vector.dtype in FUSED_TYPES else (False, None)
        implementation: dict[str, Any] = {"fused": True} if fused else {"foreach": False}
        split = model.split_unused() if model is not None and model.unused else ()
        slots = model.layout.parameters if model is not None and model.keeps_missing else ()
        parts: list[ParameterSlice] = []
        param_groups: list[dict[str, Any]] = []
        stepped = groups if slots else split or groups
        for index, group in enumerate(stepped or [ParameterGroup({}, ((0, len(vector)),))]):
            slices = [
                ParameterSlice(nn.Parameter(vector[start:stop]), index, start, stop, stop - start == len(vector))
                for start, stop in group.runs
            ]
            settings = _normalize_settings(self.name, kind, group.settings)
            param_groups.append({"params": [part.parameter for part in slices], **settings})
            parts += slices
        try:
            optimizer = kind.torch_class(param_groups, **kind.fixed, **self.settings, **implementation)
        except (ValueError, TypeError, LookupError, OverflowError) as error:
            where = f" ({GROUPS_SOURCE})" if groups else ""
            raise OptionsError(f"optimizer '{self.name}'{where}: {str(error).splitlines()[0]}") from None
        log = None if model is None else model.missing
        return FlatOptimizer(optimizer, parts, self.clip, kernel if fused else None, slots, split, log)

    def _wrap(
        self, wrapper: type[ModuleOptimizer], whole: OptimizedModel, stepped: OptimizedModel, device: torch.device
    ) -> ModuleOptimizer:
        """The torch optimizer of the `whole` model, for the parameters in `stepped`, which may be a slice of it."""

        def may_fuse(kind: type[torch.optim.Optimizer]) -> bool:
            return whole.may_fuse and _has_skipping_kernel(optimizer_name(kind), device)

        return wrapper(self.name, partial(self._create, whole), stepped, self.clip, device, may_fuse)

    def _create(self, model: OptimizedModel, module: nn.Module) -> torch.optim.Optimizer:
        """The torch optimizer of `module`, which is `model.module` or a copy. Raises OptionsError."""
        if (kind := self.kind) is not None:
            param_groups: list[dict[str, Any]] = [
                {
                    "params": [find_parameter(module, slot.name) for slot in group.select(model.layout.parameters)],
                    **_normalize_settings(self.name, kind, group.settings),
                }
                for group in model.covering_groups
            ]
            return kind.create(module, param_groups if model.groups else param_groups[0]["params"], self.settings)
        if model.groups:
            raise OptionsError(
                f"optimizer '{self.name}' has groups of its own: move the groups of {GROUPS_SOURCE} into it"
            )
        function = self.source or model.get_optimizer
        if function is None:
            raise OptionsError("the model has no get_optimizer(model): define it, or name another optimizer")
        optimizers: list[torch.optim.Optimizer] = as_list(drop_schedulers(self.name, function(module)))
        if len(optimizers) > 1:
            raise OptionsError(
                f"optimizer '{self.name}' returns a list: several optimizers need a step that calls them, "
                "training_step(model, batch, optimizers)"
            )
        self._configure(optimizers)
        return optimizers[0]

    def create_for_step(self, get_optimizer: Callable[[nn.Module], Any] | None, module: nn.Module) -> Any:
        """The third argument of a manual step: the model's optimizers, with the class or the settings of this spec.

        Raises OptionsError if the model's function returns anything else, or if a setting would have no effect.
        """
        kind = self.kind
        function = get_optimizer if kind else self.source or get_optimizer
        if function is None:
            raise OptionsError(
                "a step(model, batch, optimizers) needs a function that returns the optimizers: define "
                "get_optimizer(model), or give it to fit() as optimizer="
            )
        returned = drop_schedulers(self.name, function(module))
        optimizers = as_list(returned)
        self._configure(optimizers)
        if kind:
            groups = ([{"params": group["params"]} for group in old.param_groups] for old in optimizers)
            optimizers = [kind.create(module, own, self.settings) for own in groups]
        return optimizers if isinstance(returned, list | tuple) else optimizers[0]

    def _configure(self, optimizers: Sequence[Any]) -> None:
        """Check what a function has returned and, unless a class replaces it, give it the settings."""
        wrong = [type(item).__name__ for item in optimizers if not isinstance(item, torch.optim.Optimizer)]
        if wrong or not optimizers:
            raise OptionsError(
                f"optimizer '{self.name}' returns {wrong[0] if wrong else 'an empty list'}: return one "
                "torch.optim.Optimizer, or a list of them"
            )
        defaults = read_defaults(optimizers[0])
        own_names = {key: alias for alias, key in SETTING_ALIASES.items() if alias in defaults}
        for setting, value in () if self.kind else self.settings.items():
            key = setting if setting in defaults else own_names.get(setting, setting)
            heirs = [
                group
                for optimizer in optimizers
                for group in optimizer.param_groups
                if key in group and group[key] == read_defaults(optimizer).get(key)
            ]
            if not heirs:
                raise OptionsError(f"'{key}' would change no group of optimizer '{self.name}': set it in that function")
            for group in heirs:
                group[key] = value


@cache
def _has_skipping_kernel(name: str, device: torch.device) -> bool:
    """Whether a device has a fused step for the optimizer of this name, and that step heeds `found_inf`."""
    named = OptimizerSpec(name, {})
    return named.build(torch.zeros(1, dtype=torch.float32, device=device)).kernel_can_skip


def takes_setting(optimizer: GivenOptimizer, setting: str) -> bool:
    """Whether an optimizer has a setting of this name; True for a function, which tells only when it is called."""
    source = None if isinstance(optimizer, str) else optimizer
    if isinstance(source, partial):
        source = source.func
    spec = OptimizerSpec(optimizer_name(optimizer), {}, source=source)
    example = (0.0, 0.0) if setting == "betas" else 0.0
    try:
        _normalize_settings(spec.name, spec.kind, {setting: example})
    except OptionsError:
        return False
    return True


def is_torch_setting(name: str) -> bool:
    """Whether any optimizer of torch has a setting of this name."""
    return any(takes_setting(optimizer, name) for optimizer in _TORCH_CLASSES)


def _is_optimizer_class(value: object) -> TypeGuard[type[torch.optim.Optimizer]]:
    return isinstance(value, type) and issubclass(value, torch.optim.Optimizer)


def _normalize_settings(name: str, kind: OptimizerKind | None, settings: Mapping[str, Any]) -> dict[str, Any]:
    """Settings of an optimizer by torch's names. Raises OptionsError for those that its `kind` does not have."""
    aliases = {alias: key for alias, key in SETTING_ALIASES.items() if not (kind and alias in kind.arguments)}
    if kind and kind.torch_class is torch.optim.RMSprop:
        aliases["rho"] = "alpha"
    if kind and "betas" in kind.arguments and settings.keys() & {"beta_1", "beta_2"}:  # as Keras calls them
        if "betas" in settings:
            raise OptionsError(f"optimizer '{name}': 'betas' is the same as 'beta_1' and 'beta_2': give one of them")
        others = dict(settings)
        betas = (others.pop("beta_1", kind.arguments["betas"][0]), others.pop("beta_2", kind.arguments["betas"][1]))
        settings = {**others, "betas": tuple(map(to_python_number, betas))}
    for alias, setting in aliases.items():
        if {alias, setting} <= settings.keys():
            raise OptionsError(f"optimizer '{name}': '{setting}' and '{alias}' are the same: give one of them")
    for key, value in settings.items():
        if isinstance(value, float) and not math.isfinite(value):
            raise OptionsError(f"optimizer '{name}': {key} must be a finite number, not {value}")
    renamed = {aliases.get(key, key): to_python_number(value) for key, value in settings.items()}
    if kind is None or kind.takes_any_keyword:
        return renamed
    known = kind.parameters()
    if unknown := sorted(set(renamed) - set(known)):
        flag = f" ({flag_of(unknown[0])})" if unknown[0] in SETTINGS_WITH_FLAG else ""
        raise OptionsError(f"optimizer '{name}' has no setting '{unknown[0]}'{flag}: it has {', '.join(known)}")
    for key, value in renamed.items():
        if kind.is_flat and _is_number(kind.arguments[key]) and not _is_number(value):
            raise OptionsError(f"optimizer '{name}': {key} must be a number, not {value!r}")
        if kind.is_flat and key == "betas" and not (isinstance(value, Sized) and len(value) == 2):
            raise OptionsError(
                f"optimizer '{name}': betas must be a pair, not {value!r}: give (0.9, 0.999), in a search space a list "
                "of pairs, or beta_1 and beta_2"
            )
    return renamed


def _is_number(value: object) -> bool:
    return isinstance(value, Real) and not isinstance(value, bool)
