"""*Wrappers*: optimizers that hold another optimizer in an attribute, a list or a dict, as Lookahead and SAM do.

A wrapper must be a subclass of `torch.optim.Optimizer`, but need not call `Optimizer.__init__`.

Checkpoints hold the following state of a wrapper, and your wrapper object gets it back when `fit` returns:

- The wrapper's `state` and `param_groups`, and the `state` of each inner optimizer.
- Attributes that are numbers or tensors, and the wrapper's lists and dicts of tensors, such as Lookahead's slow
  weights.
- The result of the wrapper's `state_dict()`, if it has the keys `state` and `param_groups`, and the wrapper calls
  `Optimizer.__init__`.

A loop's checkpoints also hold the parameter groups of the inner optimizers. If the wrapper defines its own
`load_state_dict`, they hold its `state_dict()` too, in whatever form it has. These two additions do not apply in the
modes in which a copy of your optimizer takes the steps.

A number in an attribute of the wrapper is restored only if it had changed between `run.prepare` and the checkpoint. So
a step counter is restored, while a setting such as Lookahead's `k` keeps the value that the resumed script gives it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from torch.optim import Optimizer

from nnlo.torch_compat import is_initialized


def named_optimizers(optimizer: Optimizer) -> dict[str, Optimizer]:
    """The optimizer, by the name "", and all optimizers within it, by the paths of their attributes."""
    found: dict[str, Optimizer] = {}
    _collect_optimizers("", optimizer, found)
    return found


def _collect_optimizers(path: str, value: object, found: dict[str, Optimizer]) -> None:
    """Not a closure, which would refer to itself, and keep the optimizers' memory in that cycle."""
    if isinstance(value, Optimizer) and value not in found.values():
        found[path] = value
        for name, attribute in vars(value).items():
            _collect_optimizers(join_path(path, name), attribute, found)
    elif isinstance(value, list | tuple):
        for index, item in enumerate(value):
            _collect_optimizers(f"{path}.{index}", item, found)
    elif isinstance(value, dict):
        _collect_optimizers(path, [item for item in value.values() if isinstance(item, Optimizer)], found)


def join_path(path: str, name: str) -> str:
    """The path of an attribute of the optimizer at `path`."""
    return f"{path}.{name}" if path else name


def is_wrapper(optimizer: Optimizer) -> bool:
    """Whether the optimizer holds another one."""
    return len(named_optimizers(optimizer)) > 1


def is_plain(optimizer: Optimizer) -> bool:
    """Whether the optimizer holds no other one, and has called `Optimizer.__init__`, so that its `state_dict` works."""
    return is_initialized(optimizer) and not is_wrapper(optimizer)


def list_states(optimizer: Optimizer) -> list[dict[Any, Any]]:
    """The `state` of the optimizer and of each optimizer within it, each once. A wrapper may have none."""
    states = [part.state for part in named_optimizers(optimizer).values() if hasattr(part, "state")]
    return list({id(state): state for state in states}.values())


def read_defaults(optimizer: Optimizer) -> dict[str, Any]:
    """The optimizer's `defaults`, or the inner optimizer's if a wrapper has none."""
    return next((part.defaults for part in named_optimizers(optimizer).values() if hasattr(part, "defaults")), {})


def drives_any(scheduler: object, optimizers: Iterable[object]) -> bool:
    """Whether a scheduler sets the rates of one of the optimizers, directly or through an inner optimizer."""
    own = getattr(getattr(scheduler, "optimizer", None), "param_groups", ())
    groups = {id(group) for optimizer in optimizers for group in getattr(optimizer, "param_groups", ())}
    return bool(own) and groups.issuperset(map(id, own))


@contextmanager
def keep_containers(optimizer: Optimizer) -> Iterator[None]:
    """Let `load_state_dict` fill `state` and the group dicts, which scripts and wrappers hold, and not replace them."""
    parts = named_optimizers(optimizer).values()
    before = [(part, part.param_groups, vars(part).get("state")) for part in parts]
    yield
    for part, groups, state in before:
        for group, loaded in zip(groups, part.param_groups, strict=True):
            group.update(loaded)
        if "param_groups" in vars(part):
            part.param_groups = groups
        if state is not None and part.state is not state:
            state.clear()
            state.update(part.state)
            part.state = state
