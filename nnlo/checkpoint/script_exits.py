"""Finds what a checkpoint may hold when a script exits within its loop.

An exit can come between any two lines, and nnlo does not know the lines that were still to come. So the epoch stays
open, and the checkpoint holds the loop as it was after a whole step. If there is no such state, nothing is saved.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from enum import IntEnum, auto

from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.optim.lr_scheduler import LRScheduler

from nnlo.errors import OptionsError
from nnlo.loop.objects import copy_tree, sum_tensors
from nnlo.loop.optimizers import read_rate
from nnlo.loop.state import LoopState
from nnlo.model.inspect.saved_tensors import read_version
from nnlo.optim.wrappers import drives_any
from nnlo.storage.serialize import Tree
from nnlo.tensors.sharded import local_part
from nnlo.torch_compat import list_counting_schedulers

_VALIDATION = "validation"


class ExitPlace(IntEnum):
    """Where the next job goes on after an exit."""

    EARLIER_CHECKPOINT = auto()
    NEXT_STEP = auto()
    END_OF_PASS = auto()  # it repeats what follows the pass, such as `scheduler.step()` and the validation
    NEXT_EPOCH = auto()


class StepWatch:
    """Counts what the script does in a step, to tell whether an exit has cut the step in half.

    A step is whole once it has all the optimizer steps, scheduler steps and validations that earlier steps have had.
    A follower, which is a moving average or a scheduler that is not torch's, has stepped if it has changed.
    """

    def __init__(self, state: LoopState) -> None:
        self._state = state
        self._calls: Counter[object] = Counter()
        self._most_calls: Counter[object] | None = None  # of the earlier steps
        self._schedulers: list[tuple[LRScheduler, int]] = []  # each with its `last_epoch` when the step began
        self._followers: dict[str, object] = {}  # as they were when the step began
        self._untrained: list[list[nn.Parameter]] = []  # of each model that no optimizer trains
        self._buffers: list[Tensor] = []
        self._versions = 0
        self._has_prelude = False  # whether the script has changed something before it fetched the step's batch
        self.has_loss = False  # whether a backward pass has begun in the current step

    def begin_epoch(self) -> None:
        """Begin a step, and disregard what the script has done since the last step."""
        objects = self._state.objects
        trained = set(objects.list_optimized())
        models = ([one for one in model.parameters() if not is_lazy(one)] for model in objects.modules)
        self._untrained = list(filter(trained.isdisjoint, models))
        self._buffers = [one for one in nn.ModuleList(objects.modules).buffers() if not is_lazy(one)]
        self._has_prelude = False
        self._restart()

    def begin_step(self) -> None:
        """Begin a step, unless the current step is still accumulating gradients."""
        if self._state.has_pending_gradients:
            return
        self._has_prelude = not (self.has_loss or self.is_untouched)
        if self.has_loss:
            self._most_calls = self._count_calls() | (self._most_calls or Counter())
        self._restart()

    def note_step(self, optimizer: object) -> None:
        self._calls[optimizer] += 1

    def note_validation(self) -> None:
        self._calls[_VALIDATION] = 1

    def release(self) -> None:
        """Stop keeping the script's objects alive."""
        self._untrained = []
        self._buffers = []
        self._schedulers = []
        self._calls.clear()
        self._most_calls = None

    @property
    def is_untouched(self) -> bool:
        """Whether the step has left no trace yet, not even that of a forward pass in BatchNorm's statistics."""
        has_stepped = bool(self._count_calls().keys() - {_VALIDATION})
        return not (self.has_loss or self._has_prelude or has_stepped or self._versions != self._sum_versions())

    def is_whole(self, validates: bool = False) -> bool:
        """Return whether the step is done. `validates` says that the loop is known to validate after some steps."""
        each_once = self._count_schedulers() + Counter[object](self._followers.keys())
        usual = each_once if self._most_calls is None else self._most_calls
        required: Counter[object] = Counter(self._state.objects.optimizers)
        required[_VALIDATION] = int(validates)
        expected = usual | required
        calls = self._count_calls()
        del calls[None], expected[None]  # the steps of a script without an optimizer
        return self.has_loss and bool(self._calls) and not self._state.has_pending_gradients and calls == expected

    @property
    def have_all_schedulers_stepped(self) -> bool:
        """Whether each scheduler has stepped, within the earlier steps or since."""
        return self._count_schedulers() <= self._count_calls() | (self._most_calls or Counter())

    def _restart(self) -> None:
        schedulers = (one for part in self._state.objects.parts for one in list_counting_schedulers(part))
        self._schedulers = [(scheduler, scheduler.last_epoch) for scheduler in schedulers]
        self._followers = dict(self._read_followers())
        self._versions = self._sum_versions()
        self._calls.clear()
        self.has_loss = False

    def _read_followers(self) -> Iterator[tuple[str, object]]:
        """Yield a name for each follower, and a value that its steps change."""
        objects = self._state.objects
        for number, parameters in enumerate(filter(None, self._untrained)):
            yield f"model {number}", sum(map(read_version, parameters))
        for number, item in enumerate(objects.others):
            if not isinstance(item, LRScheduler) and drives_any(item, objects.optimizers):
                counts = [value for value in getattr(item, "__dict__", {}).values() if isinstance(value, int)]
                yield f"scheduler {number}", (counts, read_rate(item.optimizer))

    def _sum_versions(self) -> int:
        return sum(map(read_version, self._buffers))

    def _count_schedulers(self) -> Counter[object]:
        return Counter(range(len(self._schedulers)))

    def _count_calls(self) -> Counter[object]:
        """Count the step's calls by their optimizer, by the number of their scheduler, or by their follower's name."""
        calls = self._calls.copy()
        calls.update(name for name, value in self._read_followers() if value != self._followers.get(name, value))
        for number, (scheduler, count) in enumerate(self._schedulers):
            calls[number] = scheduler.last_epoch - count
        return +calls


@dataclass(frozen=True)
class PassEnd:
    """The loop as it was when a pass ran out, so that the next job can repeat the rest of the epoch.

    The weights and the optimizers' tensors are too large to copy, so a checksum tells whether they are still the same.
    """

    entries: Tree  # the entries of `LoopState.state_dict` that the script can change without a step
    #: Gives the schedulers, the rates and the other small objects the states that they had at the end of the pass.
    restore_objects: Callable[[], None]
    random: Tree  # the generators' states
    sums: list[list[float]]  # the checksum of the weights

    @staticmethod
    def of(state: LoopState) -> PassEnd | None:
        """Copy the current state. Return None if `Run.state` has a value that no checkpoint can hold."""
        with suppress(OptionsError):
            entries = copy_tree(state.values.state_dict() | {"logs": state.logs.read()})
            entries["epoch_passes"] = state.passes.describe_end_of_pass()
            return PassEnd(entries, state.objects.save_small_states(), state.generators.state_dict(), _sum_all(state))
        return None

    def has_weights_of(self, state: LoopState) -> bool:
        return self.sums == _sum_all(state)

    @contextmanager
    def go_back(self, state: LoopState) -> Iterator[None]:
        """Let a checkpoint that is saved within this context hold the state at the end of the pass."""
        restore_objects = state.objects.save_small_states()
        random = state.generators.state_dict()
        self.restore_objects()
        state.generators.load_state_dict(self.random)
        state.earlier_entries = self.entries
        yield
        state.earlier_entries = {}
        restore_objects()
        state.generators.load_state_dict(random)


def _sum_all(state: LoopState) -> list[list[float]]:
    """Sum the parameters of all models, also of an average that the script updates once per epoch."""
    parameters = [*nn.ModuleList(state.objects.modules).parameters(), *state.objects.list_optimized()]
    return [sum_tensors([local_part(one)])[0] for one in dict.fromkeys(parameters) if not is_lazy(one)]
