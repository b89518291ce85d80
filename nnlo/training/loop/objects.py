"""The objects that a user's own loop has prepared, and their state for checkpoints."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from torch import nn
from torch.optim import Optimizer

from nnlo.errors import OptionsError
from nnlo.logs import LOG
from nnlo.storage.checkpoint.serialize import Tree, load_object_state
from nnlo.storage.provenance import find_changed_params, format_params, spell_value


class LoopObjects:
    """The models, the optimizers, and all else that has a `state_dict`, in the order in which they were prepared."""

    def __init__(self) -> None:
        self.modules: list[nn.Module] = []
        self.optimizers: list[Optimizer] = []
        self.others: list[Any] = []
        self._initial_settings: dict[str, str] = {}

    def add_optimizer(self, optimizer: Optimizer) -> None:
        """Add an optimizer, and note the numbers that the script has made it with."""
        first = sum(len(known.param_groups) for known in self.optimizers)
        for number, group in enumerate(optimizer.param_groups, first):
            prefix = f"group{number}." if number else ""
            for name, value in group.items():
                if isinstance(value, int | float | tuple) and not isinstance(value, bool):
                    self._initial_settings[prefix + name] = spell_value(value)
        self.optimizers.append(optimizer)

    def warn_of_other_settings(self, state: Tree) -> None:
        """Warn if the script has made its optimizers with other numbers than in the run of `state`."""
        saved = state.get("initial_settings", {})
        if names := find_changed_params(saved, self._initial_settings):
            LOG.warning(
                "--restore: %s has no effect, since the optimizer goes on as in the checkpoint, whose run began with "
                "%s: write to param_groups within run.epochs(), or train without --restore",
                format_params(self._initial_settings, names),
                format_params(saved, names),
            )

    def list_optimized(self) -> list[nn.Parameter]:
        """The parameters of all optimizers."""
        groups = [group for optimizer in self.optimizers for group in optimizer.param_groups]
        return [parameter for group in groups for parameter in group["params"]]

    def split_modules(self) -> tuple[list[nn.Module], list[nn.Module]]:
        """The models that an optimizer trains, and the others, such as a teacher or a moving average."""
        optimized = set(self.list_optimized())
        trained = [module for module in self.modules if not optimized.isdisjoint(module.parameters())]
        return trained, [module for module in self.modules if module not in trained]

    def join_trained(self) -> nn.Module:
        """One module with all that is trained: the model itself, if that is all."""
        trained, _ = self.split_modules()
        known = set(nn.ModuleList(trained).parameters())
        loose = [parameter for parameter in dict.fromkeys(self.list_optimized()) if parameter not in known]
        if not all(isinstance(parameter, nn.Parameter) for parameter in loose):
            raise OptionsError("run.prepare(): an optimizer holds a plain tensor: make it an nn.Parameter")
        if loose:
            trained.append(nn.ParameterList(loose))
        return trained[0] if len(trained) == 1 else nn.ModuleList(trained)

    def state_dict(self, with_large: bool = True) -> Tree:
        """The state of the loop's objects, without the trained weights, which the roles save. Its keys are stored.

        Args:
            with_large: Whether to include the optimizers and the models that are not trained.
        """
        parts = {"others": self.others}
        if with_large:
            parts |= {"optimizers": self.optimizers, "modules": self.split_modules()[1]}
        state = {kind: [[type(one).__name__, one.state_dict()] for one in objects] for kind, objects in parts.items()}
        return {**state, "initial_settings": self._initial_settings}

    def load_state_dict(self, state: Tree) -> None:
        """Raises OptionsError if the state is that of other objects."""
        parts: dict[str, Sequence[Any]] = {
            "modules": self.split_modules()[1],
            "optimizers": self.optimizers,
            "others": self.others,
        }
        self._initial_settings = state.get("initial_settings", {})
        for kind, objects in parts.items():
            if kind not in state:
                continue
            saved_names = ", ".join(name for name, _ in state[kind]) or "nothing"
            names = ", ".join(type(one).__name__ for one in objects) or "nothing"
            if names != saved_names:
                raise OptionsError(
                    f"--restore: its loop has prepared {saved_names} where this one has {names}: prepare the same "
                    "objects, or train without --restore"
                )
            for one, (_, saved) in zip(objects, state[kind], strict=True):
                if kind == "others":
                    load_object_state(one, saved)
                else:
                    one.load_state_dict(saved)
