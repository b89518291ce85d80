"""What callbacks change in the user's objects on rank 0: the model's attributes, the loss, the step and the dataset.

Callbacks run on rank 0 alone, so a change that stayed there would silently have no effect on the training. Rank 0
therefore lists the values that it can reach from these objects before and after the hooks. Plain values that differ
(numbers, texts, and lists of them) go to the workers by their paths, such as "model.dropout.p". The first name
in a path is its root. Any other difference ends the job, and so does a change of the dataset, whose batches are read
ahead. A change of a logger or a cache stays on rank 0, since the training need not depend on it.

A long container is compared only roughly, until a hook is seen to change it. From then on it counts as one plain value.
The state of a metric of torchmetrics is each rank's own, so workers repeat only its `reset()`.
"""

from __future__ import annotations

import json
from collections import defaultdict, deque
from collections.abc import Container, Iterator, Mapping
from contextlib import contextmanager, suppress
from itertools import islice
from typing import Any, NamedTuple

import numpy as np
from torch import Tensor

from nnlo.comm.virtual.transport import VirtualTransport
from nnlo.errors import TrainingError
from nnlo.model import Loss
from nnlo.model.inspect.settings import HOOK, assign_setting, find_setting, is_plain, list_settings
from nnlo.model.inspect.uses import record_assignments, record_calls
from nnlo.model.inspect.walker import (
    CONTAINERS,
    MOST_ELEMENTS,
    SCALARS,
    Member,
    count_items,
    is_metric,
    iterate_items,
    walk,
)
from nnlo.model.manual.trial import TrialStep
from nnlo.options import to_python_number
from nnlo.roles.context import RankContext
from nnlo.roles.growing import GrowingDecoder, GrowingEncoder
from nnlo.roles.model_metrics import count_updates, list_state_names, was_changed
from nnlo.tensors.loss_modules import get_loss_modules
from nnlo.torch_compat import tensor_version
from nnlo.training.callbacks import Callback
from nnlo.training.plan.job_plan import JobPlan

_DATA_ROOTS = ("dataset", "sampler", "collate_fn")
#: The root of what only a validation reads. Hooks may change that freely, and rank 0 then validates alone.
_VALIDATION_ROOT = "validation"
#: Of a long list or dict, only this many numbers at its start are compared, since that is done around every hook.
_MOST_NUMBERS = 1 << 15
#: Follows the path of a metric that workers are to reset.
_RESET = ".reset()"
#: The state of a deleted value. It differs from any other, and cannot be sent.
_REMOVED = object()


class _Value(NamedTuple):
    """A setting at one moment. `state` is its JSON if it is plain, else a summary that changes if it is modified."""

    member: Member
    state: Any
    long_size: int = 0  # the number of items of a long container

    @property
    def is_plain(self) -> bool:
        return isinstance(self.state, str)

    def differs_from(self, other: _Value | None) -> bool:
        """Whether the setting is new, modified or replaced; `other` is its earlier value, or None if it had none."""
        if other is None or self.state != other.state:
            return True
        new, old = self.member.value, other.member.value
        are_dicts = isinstance(new, dict) and isinstance(old, dict)  # their items have paths of their own
        return not (self.is_plain or are_dicts or new is old)

    def can_replace(self, old: _Value | None) -> bool:
        """Whether a worker that has the value `old` can rebuild this value from its path and its JSON."""
        # JSON has only lists, so the worker has to have a container of the right type already.
        if isinstance(self.member.value, (set, deque, dict)):
            return self.is_plain and old is not None and type(old.member.value) is type(self.member.value)
        # A path spells every key as a text, so a new key of another type, such as 3, would arrive as "3".
        return self.is_plain and (old is not None or isinstance(self.member.key, str))


class _HookEffects(NamedTuple):
    """What has happened while the hooks of callbacks ran."""

    before: dict[str, _Value]  # the settings by path
    after: dict[str, _Value]
    has_run_module: bool  # whether a hook has called the model, or any other module
    assigned: Container[tuple[int, str]]  # the assigned attributes, each as the id of its module and its name


def _list_loss_objects(loss: Loss) -> dict[str, Any]:
    """The user's objects behind a loss, by the names that begin their paths."""
    step = loss.step.training
    return {"loss": loss.function, "step": step.function if isinstance(step, TrialStep) else step}


def _list_data_objects(data: Any) -> dict[str, Any]:
    """The user's dataset and sampler behind the training data, by the names that begin their paths."""
    dataset = getattr(data, "dataset", data)
    sampler = getattr(getattr(data, "sampler", None), "source", None)
    collate_fn = getattr(data, "collate_fn", None)
    return {"dataset": getattr(dataset, "arrays", dataset), "sampler": sampler, "collate_fn": collate_fn}


def _find_shared(job: JobPlan, context: RankContext) -> set[str]:
    """The roots whose objects rank 0 shares with the workers in its process, so that no change has to be sent."""
    group = context.exchange_group
    if not isinstance(group, VirtualTransport):
        return set()
    given = _list_loss_objects(job.given_loss)
    names = {name for name, value in _list_loss_objects(job.loss).items() if value is given[name]}
    if get_loss_modules(context.module).roots and not context.local_state.is_alone:  # each rank has its own buffers
        names = set()
    if group.shares_process:
        return names | {"model"}
    return names


class AttributeFollower:
    """Repeats in a worker's model, loss and step the changes that callbacks have made on rank 0."""

    def __init__(self, job: JobPlan, context: RankContext, is_on_rank_zero: bool = False) -> None:
        self._roots = {"model": context.module, **_list_loss_objects(job.loss)}
        self._own = self._roots.keys() - _find_shared(job, context)
        self._adopted: Mapping[str, str] = {}
        self._decoders: defaultdict[str, GrowingDecoder] = defaultdict(GrowingDecoder)
        self._roots_of_rank_zero: dict[str, Any] = {}  # empty unless rank 0 runs in this process
        if isinstance(context.exchange_group, VirtualTransport):
            self._roots_of_rank_zero = {"model": job.built_modules.get(0), **_list_loss_objects(job.given_loss)}
        elif is_on_rank_zero or (context.exchange_group is not None and context.exchange_group.shares_process):
            self._roots_of_rank_zero = {"model": context.module, **_list_loss_objects(job.given_loss)}

    def adopt(self, changes: Mapping[str, str]) -> None:
        """Take over `AttributeWatcher.changes`. Raises TrainingError if this rank lacks one of the objects."""
        for path, text in changes.items():
            # `changes` has all changes so far. To set an old one again would undo what steps have done to the value.
            if self._adopted.get(path) != text and _root_of(path) in self._own:
                self._set(path, _json_of(text))
        self._adopted = changes

    def adopt_early(self, changes: Mapping[str, str]) -> None:
        """Take over some changes before the `Control` that has all of them."""
        self.adopt({**self._adopted, **changes})

    def _set(self, path: str, text: str) -> None:
        owner, key, old = _find(self._roots, path)
        with suppress(KeyError):
            other_owner, _, other = find_setting(self._roots_of_rank_zero, path)
            if owner is other_owner or (isinstance(old, (list, set, deque, dict)) and old is other):
                # Rank 0 has changed this very object, such as a closure that the copies of a hook share. To set the
                # value again would undo what other ranks have done to it since.
                return
        if owner is None:  # this rank may have None in the place of a logger
            return
        if path.endswith(_RESET):
            owner.reset()
        else:
            assign_setting(owner, key, old, self._decoders[path].decode(text))


class AttributeWatcher:
    """Finds what the hooks of callbacks change in rank 0's model, loss, step and data.

    Attributes:
        changes: The plain values that hooks have set, as JSON, by path. If a value is set again, a second line has a
            serial number, so that workers, whose steps may have changed the value, set it again too.
        has_unsent_changes: Whether a hook has changed something on rank 0 alone that a validation may read.
    """

    def __init__(self, job: JobPlan, context: RankContext) -> None:
        self._roots = {"model": context.module, **_list_loss_objects(job.given_loss), **_list_data_objects(job.data)}
        if job.shares_validation and context.val_data and job.topology.workers > 1:
            metrics = [metric.function for metric in job.metrics]
            objects = {"step": job.given_loss.step.validation, "metrics": metrics, **_list_data_objects(job.val_data)}
            self._roots[_VALIDATION_ROOT] = objects  # last, so that other roots keep their paths
        self._shared = _find_shared(job, context)
        self._has_teams = job.topology.processes > 1
        # Validation may use a copy of the loss on a device.
        self._for_validation = AttributeFollower(job, context, is_on_rank_zero=True)
        self._encoders: defaultdict[str, GrowingEncoder] = defaultdict(GrowingEncoder)
        self._last: dict[str, _Value] | None = None  # the values after the previous hooks
        self._volatile: set[str] = set()  # what changes without a hook, such as a cache or a counter of calls
        self._unsent: tuple[str, ...] = ()  # the starts of the paths in loggers that workers lack
        self.changes: dict[str, str] = {}
        self.has_unsent_changes = False

    def restore(self, changes: Mapping[str, str]) -> None:
        """Set the values that hooks had set before a checkpoint."""
        # To reset a metric again would drop the rows that it has seen since.
        changes = {path: text for path, text in changes.items() if not path.endswith(_RESET)}
        for path, text in changes.items():
            owner, key, old = _find(self._roots, path)
            if owner is None:
                raise _refusal(path, "that object is None now: create it before training")
            assign_setting(owner, key, old, json.loads(_json_of(text)))
        self.changes |= changes
        self._for_validation.adopt(dict(self.changes))
        self._last = None  # or the restored values would count as volatile

    @contextmanager
    def watch(self) -> Iterator[None]:
        """A context around hooks, which adds what they change to `changes`.

        Raises:
            TrainingError: If the workers cannot follow a change.
        """
        before = self._list_values()
        if self._last is not None:  # no hook has run since, so training or validation has made these changes
            self._volatile.update(path for path, value in before.items() if value.differs_from(self._last.get(path)))
        with record_calls() as called, record_assignments() as assigned:
            yield
        self._last = self._list_values()
        if self._follow_hooks(_HookEffects(before, self._last, bool(called), assigned)):
            self._last = self._list_values()
        self._for_validation.adopt(dict(self.changes))

    def _follow_hooks(self, effects: _HookEffects) -> bool:
        """Send, note or refuse each change that the hooks have made. Returns whether a long container was sent."""
        sent_whole: tuple[str, ...] = ()  # the starts of the paths in long containers that are sent for the first time
        for path, new in (effects.after | _list_removed(effects.before, effects.after)).items():
            if path.startswith(self._unsent + sent_whole):
                continue
            old = effects.before.get(path)
            # The rough comparison of a long container can miss new items.
            is_resized = old is not None and new.long_size != old.long_size
            if _root_of(path) == _VALIDATION_ROOT:
                self.has_unsent_changes |= is_resized or new.differs_from(old)
            elif not (new.differs_from(old) or (is_resized and self._encode_long(new, old))):
                self._follow_equal_value(path, new, effects)
            elif self._is_side_effect(path, new, old, effects):
                self._volatile.add(path)
                self._note_unsent(path)
            elif text := self._encode_long(new, old):
                self._send(path, text)
                sent_whole += (f"{path}.",)
            else:
                self._follow_changed_value(path, new, old, effects)
        return bool(sent_whole)

    def _follow_equal_value(self, path: str, value: _Value, effects: _HookEffects) -> None:
        """Follow what hooks have done to a value that looks as before: they may have reset it, or assigned it anew."""
        member = value.member
        if was_changed(member.value, effects.assigned) and is_metric(member.value):
            self._follow_metric(path, member.value)
        # To assign rank 0's present value is a change too, since a worker's steps may have moved the worker's value.
        # If a module has run, its `forward` may have made the assignment, unless a hook has set this path before.
        is_assigned = value.is_plain and (id(member.owner), member.key) in effects.assigned
        is_by_hook = not effects.has_run_module or path in self.changes
        if is_assigned and is_by_hook and not self._find_obstacle(_root_of(path), can_send=True):
            self._send(path, value.state)

    def _is_side_effect(self, path: str, new: _Value, old: _Value | None, effects: _HookEffects) -> bool:
        """Whether only a cache or a counter has changed, as when a hook runs the model or reads a sample."""
        is_cache = "._" in path or (not new.is_plain and (old is None or old.member.value is None))
        is_cache |= f".{HOOK}" in path and not new.is_plain  # such as a list of activations
        is_volatile = not self._volatile.isdisjoint((path, path.rpartition(".")[0]))
        may_be_unintended = effects.has_run_module or _root_of(path) in _DATA_ROOTS or path not in effects.after
        return (is_cache or is_volatile) and may_be_unintended

    def _follow_changed_value(self, path: str, new: _Value, old: _Value | None, effects: _HookEffects) -> None:
        """Send a value that hooks have changed. Raises TrainingError if workers cannot follow, except in a logger."""
        if obstacle := self._find_obstacle(_root_of(path), new.can_replace(old)):
            if not (new.member.writer or _adds_record(path, effects.before)):
                raise _refusal(path, obstacle)
            self._note_unsent(path)
            # Workers lack the logger's object at `path`, so they could not follow a later change within it either.
            self._unsent = tuple({*self._unsent, f"{path}."})
        elif new.can_replace(old):  # otherwise the object is shared, and the workers have the change already
            self._send(path, new.state)

    def _list_values(self) -> dict[str, _Value]:
        """All settings that can be reached from the roots, by path."""
        texts: dict[str, str | None] = {}

        def encode(path: str, value: Any) -> str | None:
            """The JSON of a container that has been sent before, however long it is now."""
            if path in self.changes and path not in texts:
                was_sent = self.changes[path].startswith("{" if isinstance(value, dict) else "[")
                texts[path] = self._encoders[path].encode(value) if was_sent and not is_plain(value) else None
            return texts.get(path)

        def list_watched(path: str, value: Any) -> dict[Any, Any]:
            members = {} if encode(path, value) else list_settings(path, value)
            if isinstance(value, Callback):  # a step may read a factor there; all else is the callback's own
                return {
                    name: item for name, item in members.items() if is_plain(item) or encode(f"{path}.{name}", item)
                }
            if is_metric(value):
                state_names = list_state_names(value)
                return {name: item for name, item in members.items() if name not in state_names}
            return members

        values = {}
        for member in walk(self._roots, list_watched):
            state = encode(member.path, member.value) or _summarize(member.value)
            size = count_items(member.value) if isinstance(member.value, CONTAINERS) else 0
            values[member.path] = _Value(member, state, size if size > MOST_ELEMENTS else 0)
        return values

    def _encode_long(self, new: _Value, old: _Value | None) -> str | None:
        """The JSON of a changed container, if only its length keeps it from being plain and workers can follow."""
        path, _, _, value, _ = new.member
        if new.is_plain or new.state is _REMOVED or self._find_obstacle(_root_of(path), can_send=True):
            return None
        if not (isinstance(value, (list, tuple)) or new.long_size):
            return None
        text = GrowingEncoder().encode(value)
        return text if _Value(new.member, text).can_replace(old) else None

    def _follow_metric(self, path: str, metric: Any) -> None:
        """Have workers reset a metric that a hook has left empty. Otherwise their states could grow without end."""
        if count_updates(metric):
            self._note_unsent(path)
        elif _root_of(path) not in (*_DATA_ROOTS, *self._shared):
            self._send(path + _RESET, "null")

    def _send(self, path: str, text: str) -> None:
        """Put a value's JSON into `changes`, with a higher serial number if the same JSON is there already."""
        last, _, serial = self.changes.get(path, "").partition("\n")
        self.changes[path] = f"{text}\n{int(serial or 0) + 1}" if text == last else text

    def _note_unsent(self, path: str) -> None:
        if _root_of(path) not in (*_DATA_ROOTS, *self._shared):
            self.has_unsent_changes = True

    def _find_obstacle(self, root: str, can_send: bool) -> str | None:
        """Why workers cannot follow a change below `root`, and the fix; None if they can."""
        if root == "collate_fn":
            return "batches are read ahead: make it depend on nnlo.get_worker_info().epoch"
        if root in _DATA_ROOTS:
            return "batches are read ahead: give it a method set_epoch(epoch), which nnlo calls"
        if root in self._shared:
            return None
        if self._has_teams:
            return "the change does not reach all ranks of a worker: drop --n-processes"
        if can_send:
            return None
        return "only numbers, strings and lists of them reach the workers: set a value of these types"


def _json_of(change: str) -> str:
    """An entry of `AttributeWatcher.changes` without its serial number."""
    return change.partition("\n")[0]


def _root_of(path: str) -> str:
    return path.partition(".")[0]


def _refusal(path: str, reason: str) -> TrainingError:
    return TrainingError(f"a callback has changed '{path}': {reason}")


def _find(roots: Mapping[str, Any], path: str) -> tuple[Any, Any, Any]:
    """The owner, the key and the value of the setting at `path`. Raises TrainingError if this rank lacks the owner."""
    try:
        return find_setting(roots, path)
    except KeyError:
        raise _refusal(path, "only rank 0 has that object: create it on every rank, before training") from None


def _adds_record(path: str, before: Mapping[str, _Value]) -> bool:
    """Whether the change at `path` has added to a logger's list of records.

    A logger that writes to no file is known only by this habit: it appends dicts to a list. A list of a module or of
    another callable does not count, since its `forward` or `__call__` may read the list.
    """
    if old := before.get(path) or before.get(path.rpartition(".")[0]):
        _, owner, _, rows, _ = old.member
        has_grown = isinstance(rows, list) and rows and f"{old.member.path}.{len(rows) - 1}" not in before
        return bool(has_grown) and isinstance(rows[-1], dict) and not callable(owner)
    return False


def _list_removed(before: Mapping[str, _Value], after: Mapping[str, _Value]) -> dict[str, _Value]:
    """The plain values and the callables that have been deleted from objects that still exist, by path."""
    removed = {}
    for path in sorted(before.keys() - after.keys()):
        member = before[path].member
        parent = after.get(path.removesuffix(f".{member.key}"))
        is_setting = before[path].is_plain or callable(member.value)
        if is_setting and parent and not parent.is_plain and member.key not in list_settings(path, parent.member.value):
            if parent.long_size:  # it has only grown out of sight, which counts as a logger's change
                member = member._replace(writer=parent.member.path)
            removed[path] = _Value(member, _REMOVED)
    return removed


def _summarize(value: Any) -> Any:
    """The JSON of a plain value; for tensors, arrays and long containers a cheap sign of their content; else None."""
    if isinstance(value, (set, deque)) and count_items(value) <= MOST_ELEMENTS:
        value = list(iterate_items(value))
        if not set(map(type, value)) <= set(SCALARS):
            return None
    if is_plain(value):
        return json.dumps(value, default=to_python_number)
    # torch counts a tensor's writes in place, so its data need not be read. An inference tensor has no such counter.
    if isinstance(value, Tensor) and not value.is_inference():
        return tensor_version(value)
    if isinstance(value, np.ndarray):  # which has no counter either, so evenly spaced elements stand for all
        return value.flat[:: max(1, value.size // MOST_ELEMENTS)].tobytes()
    if isinstance(value, (list, dict)) and count_items(value) > MOST_ELEMENTS:
        items = list(islice(iterate_items(value), _MOST_NUMBERS))
        if isinstance(value, dict):
            items = [item for _, item in items]
        return items if set(map(type, items)) <= {int, float} else None
    return None
