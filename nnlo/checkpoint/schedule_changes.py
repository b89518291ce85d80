"""Finds how a script's learning rate schedulers differ from those of a checkpoint.

A scheduler's `state_dict` mixes its settings with what it counts. So a checkpoint also has each scheduler as it was
before the training: an entry that the training has left alone is a setting.

The result of an edited function may not show the learning rate of the saved step. That is so for a `LambdaLR` whose
function is random or constant. It is also so for a `MultiplicativeLR` where other code may have changed the learning
rate too: in a custom loop, or beside a callback that may do so. The run then goes on with the saved rate until the
scheduler's next step.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Any, NamedTuple, NoReturn, TypeAlias

from torch import Tensor
from torch.optim import lr_scheduler

from nnlo.errors import OptionsError
from nnlo.model.inspect.settings import describe_code, is_plain, list_settings
from nnlo.model.inspect.walker import walk
from nnlo.runtime.rng import RngState
from nnlo.storage.provenance import find_changed_params, format_params, spell_value
from nnlo.storage.serialize import Tree
from nnlo.torch_compat import SCHEDULED_RATES, SCHEDULER_INTERNALS

Warn: TypeAlias = Callable[[str], None]
#: The keys of a parameter group that choose how torch computes a step, and not what it computes.
IMPLEMENTATION_KEYS = ("foreach", "fused", "capturable", "differentiable")
#: The saved and the present value of each setting that differs, by its path.
Settings: TypeAlias = dict[str, tuple[str, str]]

#: What `OneCycleLR`, `CyclicLR` and `SWALR` keep of their settings in the optimizer's groups.
_GROUP_SETTINGS = ("max_lr", "min_lr", "base_momentum", "max_momentum", "swa_lr")
#: Settings of torch's schedulers that grow with each parameter group that a loop adds.
_LISTS_BY_GROUP = ("lr_lambdas", "min_lrs")
#: The entries in the state of torch's schedulers that are no settings, or that only some versions of torch have.
NO_SETTINGS = {"last_epoch", "T_i", "T_cur", "best", "num_bad_epochs", "cooldown_counter", "verbose"}
NO_SETTINGS |= SCHEDULER_INTERNALS
_MOST_NAMED_SETTINGS = 3
_LONGEST_VALUE = 40
#: Of a larger tensor in a scheduler's state, only the shape is compared.
_LARGEST_TENSOR = 1000
#: Rates that differ by less than this share may come from one formula, in float32 or on another machine.
_TOLERANCE = 1e-6
#: A step beyond the milestones of most schedules, which a function that loops over its steps still reaches quickly.
_DISTANT_STEP = 10**6
#: The most objects that are visited for the variables of a scheduler's functions.
_MOST_MEMBERS = 10_000


class Change(NamedTuple):
    """What the saved run had and what this run has, in the words of a message."""

    old: str
    new: str


@dataclass(frozen=True)
class SavedScheduler:
    """A scheduler in a checkpoint: its `state_dict`, and the result of `describe_start`."""

    state: Tree
    start: Tree

    @property
    def name(self) -> str:
        """The name of its class."""
        return str(self.start["name"])

    @property
    def cycles_momentum(self) -> bool:
        """Whether it, or a scheduler within it, has set the optimizer's momentum too."""
        entries = spell_state(self.state).items()
        return any(path.endswith("cycle_momentum") and text == "True" for path, text in entries)

    def find_other_settings(self, start: Tree) -> Settings:
        """The settings that differ from those of a scheduler of the script, which `start` describes."""
        saved = spell_state(self.state)
        kept = {path: text for path, text in self.start["state"].items() if saved.get(path) == text}
        return _compare_settings(kept | self.start["settings"], start)

    def find_change(
        self, scheduler: Any, start: Tree, warn: Warn, *, has_other_rate: bool, is_sole_writer: bool = False
    ) -> Change | None:
        """How a scheduler of the script differs from this one; None if it does not.

        Args:
            scheduler: The script's scheduler, before any state is loaded into it.
            start: The result of `describe_start` for `scheduler`.
            warn: Gets a warning if it cannot be told whether the scheduler differs.
            has_other_rate: Whether the optimizer's initial rates differ, of which a scheduler has a copy.
            is_sole_writer: Whether nothing but `scheduler` can have set the rates.
        """
        name = start["name"]
        if name != self.name:
            return Change(self.name, name)
        settings = self.find_other_settings(start)
        has_other_settings = any(not (has_other_rate and path.endswith("base_lrs")) for path in settings)
        position = start["position"] or 0
        if position > 0 and position not in (self.start["position"], read_position(self.state)):
            # The training may have changed any entry between that step and the checkpoint, and no step can be undone.
            if has_other_settings and is_torchs(scheduler):
                change = describe_settings(name, settings)
                warn(
                    f"{change.new} goes on as {change.old}, since it has been used, and is at another step than in "
                    "the checkpoint: to change it, create the optimizer and the scheduler anew"
                )
            return None
        if has_other_settings:
            return describe_settings(name, settings)
        if self.start["parts"] != start["parts"]:
            return Change(f"{name} of {', '.join(self.start['parts'])}", f"{name} of {', '.join(start['parts'])}")
        is_edited = self.start["functions"] != start["functions"]
        with RngState():
            if _has_other_function(scheduler, self.state, is_edited, is_sole_writer):
                return Change(f"one function in {name}", "another")
        return None


def describe_start(scheduler: Any, state: Tree, **stepping: object) -> Tree:
    """What a checkpoint keeps of a scheduler as it is before the training. The keys are part of the file format.

    `state` is its `state_dict`. `stepping` has further settings, such as the interval at which it is stepped.
    """
    groups = scheduler.optimizer.param_groups
    in_groups = {key: [group.get(key) for group in groups] for key in _GROUP_SETTINGS if key in groups[0]}
    return {
        "name": type(scheduler).__name__,
        "parts": [type(part).__name__ for part in _list_parts(scheduler)],
        "functions": _digest_functions(scheduler),
        "position": read_position(state),
        "state": spell_state(state),
        "settings": spell_state(in_groups | stepping),
    }


def compare_torch_settings(state: Tree, scheduler: Any, start: Tree) -> Settings:
    """Compare a scheduler, which `start` describes, with a saved `state` whose own start is unknown.

    Only of torch's classes is it known which entries are settings, so the result is empty for all others.
    """
    if not is_torchs(scheduler):
        return {}
    groups = len(scheduler.optimizer.param_groups)  # the saved run may have added more
    saved = spell_state(state) | spell_state({key: state[key][:groups] for key in _LISTS_BY_GROUP if key in state})
    has_own_rates = "cycle_momentum" in saved  # otherwise they are the optimizer's, and scripts change them
    old = {path: text for path, text in saved.items() if has_own_rates or not path.endswith("base_lrs")}
    return _compare_settings(old, start)


def _compare_settings(old: Mapping[str, str], start: Tree) -> Settings:
    new = start["state"] | start["settings"]
    return {path: (text, new[path]) for path, text in old.items() if new.get(path, text) != text}


def read_position(state: Tree) -> int | None:
    """The steps that a scheduler has taken, by its `state_dict`; None if it does not count them as torch's do."""
    if not isinstance(state, Mapping):
        return None
    if "last_epoch" not in state and state.get("_schedulers"):
        return read_position(state["_schedulers"][0])
    position = state.get("last_epoch")
    return int(position) if isinstance(position, int | float) else None


def find_other_settings(saved: Mapping[str, str], current: Mapping[str, str]) -> list[Change]:
    """How the settings that two runs both have differ, given as results of `spell_value`."""
    names = find_changed_params(saved, current)
    return [Change(format_params(saved, names), format_params(current, names))] if names else []


def name_setting(group: int, name: str) -> str:
    """The key under which a checkpoint has a group's setting. The groups of all optimizers are numbered in a row."""
    return f"group{group}.{name}" if group else name


def list_scheduled_keys(groups: Sequence[Mapping[str, Any]], cycles_momentum: bool = False) -> list[str]:
    """The keys that belong to torch's schedulers: also the momentum, if they cycle it or any of `groups` shows that."""
    cycles_momentum = cycles_momentum or any("max_momentum" in group for group in groups)
    return ["lr", "initial_lr", *_GROUP_SETTINGS, *(("momentum", "betas") if cycles_momentum else ())]


def find_other_rate(saved: Sequence[float | None], current: Sequence[float | None]) -> Change | None:
    """The first initial learning rate that differs, given that of each group; None stands for an unknown rate."""
    for number, (old, new) in enumerate(zip(saved, current, strict=False)):
        if old is not None and new is not None and old != new:
            group = f" in group {number}" if number else ""
            return Change(f"the learning rate {old:g}{group}", f"the learning rate {new:g}{group}")
    return None


def find_other_count(saved: Sequence[SavedScheduler], current: Sequence[Any]) -> Change | None:
    """The change if schedulers were added or removed."""
    if len(saved) == len(current):
        return None
    old = ", ".join(each.name for each in saved)
    new = ", ".join(type(scheduler).__name__ for scheduler in current)
    return Change(old or "no scheduler", new or "no scheduler")


def refuse_finished(subject: str, difference: str) -> NoReturn:
    """Raise OptionsError for a call that would get the result of a finished run with other data or settings."""
    raise OptionsError(
        f"{subject}: {difference}, but nothing is left to train: name another folder of checkpoints for a new run, or "
        "ask for more training"
    )


def describe_changes(changes: Sequence[Change]) -> str:
    """The first part of a message about these changes."""
    old, new = zip(*dict.fromkeys(changes), strict=True)
    return f"the saved run had {' and '.join(old)}, and this run has {' and '.join(new)}"


def describe_settings(name: str, settings: Settings) -> Change:
    """Name a few of the settings; those that torch derives from others only if no other differs."""
    derived = [path for path in settings if path.startswith("_schedule_phases") or path.endswith("base_lrs")]
    paths = [path for path in settings if path not in derived] or derived
    sides = []
    for side in range(2):
        values = {path.rpartition(".")[2].lstrip("_"): settings[path][side] for path in paths[:_MOST_NAMED_SETTINGS]}
        words = [f"{key}={text if len(text) <= _LONGEST_VALUE else '...'}" for key, text in values.items()]
        sides.append(f"{name}({', '.join(words)})")
    return Change(*sides)


def _list_parts(scheduler: Any) -> Sequence[Any]:
    """The schedulers within a `SequentialLR` or a `ChainedScheduler`."""
    is_container = isinstance(scheduler, lr_scheduler.SequentialLR | lr_scheduler.ChainedScheduler)
    return vars(scheduler)["_schedulers"] if is_container else ()


def is_torchs(scheduler: Any) -> bool:
    """Whether the scheduler, and each scheduler within it, is of one of torch's own classes."""
    return type(scheduler).__module__ == lr_scheduler.__name__ and all(map(is_torchs, _list_parts(scheduler)))


def spell_state(state: Tree) -> dict[str, str]:
    """The entries of a scheduler's state that may be settings, as text, by paths such as "_schedulers.1.T_max"."""
    return dict(_list_entries("", state))


def _list_entries(path: str, value: Any) -> Iterator[tuple[str, str]]:
    if isinstance(value, list | tuple) and any(isinstance(item, Mapping) for item in value):
        value = {str(index): item for index, item in enumerate(value)}
    if isinstance(value, Mapping) and value and all(isinstance(key, str) for key in value):
        for key, item in value.items():
            if key not in NO_SETTINGS:
                yield from _list_entries(f"{path}.{key}" if path else key, item)
    else:
        yield path, spell_value(_as_plain(value))


def _as_plain(value: Any) -> Any:
    """A value in the form that it keeps through a checkpoint, which stores a Counter as a dict."""
    if isinstance(value, Mapping):
        return {key: _as_plain(value[key]) for key in sorted(value, key=str)}
    if isinstance(value, list | tuple):
        return list(map(_as_plain, value))
    if isinstance(value, float):
        return float(value)  # and not NumPy's subclass
    if isinstance(value, Tensor):
        return value.tolist() if value.numel() <= _LARGEST_TENSOR else list(value.shape)
    return value


def _digest_functions(scheduler: Any) -> int:
    """A checksum of the functions of a `LambdaLR` or `MultiplicativeLR`: their code, and the values that they read."""
    functions = [getattr(part, "lr_lambdas", ()) for part in _list_parts(scheduler) or [scheduler]]
    members = list(islice(walk({"functions": functions}, list_settings), _MOST_MEMBERS))
    code = "".join(describe_code(member.value) for member in members)
    # Entries that no function names do not count, such as `resume` among the arguments of a script.
    read = [one for one in members if repr(one.key) in code or type(one.key) is int or type(one.owner) is partial]
    return zlib.crc32(repr([code, *(one.value for one in read if is_plain(one.value))]).encode())


def _has_other_function(scheduler: Any, state: Tree, is_edited: bool, is_sole_writer: bool) -> bool:
    """Whether the function of a `LambdaLR` or `MultiplicativeLR` is another; no state has it, but only its last rates.

    Other rates prove nothing unless the function `is_edited`, since the training may have changed a variable that it
    reads. Nor do they if it does not go by the step, or if other code may have changed the rate that it multiplies.
    """
    if parts := _list_parts(scheduler):
        states = [pair for pair in zip(parts, state["_schedulers"], strict=False) if not _multiplies(pair[0])]
        return any(_has_other_function(part, own, is_edited, False) for part, own in states)
    is_lambda = _acts_as(scheduler, lr_scheduler.LambdaLR)
    if not (is_lambda or _multiplies(scheduler)) or "lr_lambdas" not in state:
        return False
    own = scheduler.state_dict()
    step = state["last_epoch"]
    if step < 0 or any(_as_plain(own[key]) != _as_plain(state[key]) for key in ("base_lrs", "lr_lambdas")):
        return False  # it has not begun, or the training has changed more than its step
    for function, base, rate in zip(scheduler.lr_lambdas, state["base_lrs"], state[SCHEDULED_RATES], strict=False):
        try:
            factor = function(step) if is_lambda else math.prod(map(function, range(1, step + 1)))
        except Exception:  # it needs what only the training provides
            return False
        if not math.isclose(base * factor, rate, rel_tol=_TOLERANCE):
            return is_edited and (_goes_by_step(function, step) if is_lambda else is_sole_writer)
    return False


def _multiplies(scheduler: Any) -> bool:
    return _acts_as(scheduler, lr_scheduler.MultiplicativeLR)


def _acts_as(scheduler: Any, cls: type) -> bool:
    """Whether the scheduler computes and sets its rates by the methods of `cls`."""
    return all(getattr(type(scheduler), name, None) is getattr(cls, name) for name in ("get_lr", "step"))


def _goes_by_step(function: Callable[[int], float], step: int) -> bool:
    """False for a function that is random, or that ignores its argument, as one that reads a variable does."""
    value = function(step)
    if function(step) != value:
        return False
    try:
        return bool(function(0) != value or function(_DISTANT_STEP) != value)
    except Exception:  # as beyond the end of a table
        return True
