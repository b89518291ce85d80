"""Follows the optimizers that a loop prepares in the place of others, so that a resume goes on with the last one."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise

from torch.optim import Optimizer

from nnlo.errors import OptionsError
from nnlo.storage.serialize import Tree


class Replacements:
    """A moment is an `EpochPolicy.moment`, such as "epoch 3". An optimizer's class is known by its name."""

    def __init__(self) -> None:
        self._replaced: dict[Optimizer, str] = {}  # first optimizers that have not stepped since, with what has come
        self._alternating: set[Optimizer] = set()  # those that have, and so take turns with others
        self._awaited: dict[Optimizer, str] = {}  # those of a checkpoint, until the loop replaces them again
        self._prepared: dict[str, dict[str, list[float]]] = {}  # by class, the rates of the last two moments
        self._stepped = ""  # the moment of the last step
        self._saved: Tree = {"prepared": {}, "stepped": ""}

    def note_new(self, optimizer: Optimizer, moment: str, first_optimizers: Sequence[Optimizer]) -> None:
        """Note an optimizer that is prepared during the training."""
        name = type(optimizer).__name__
        parameters = _list_parameters(optimizer)
        for first in first_optimizers:
            if first not in self._alternating and not parameters.isdisjoint(_list_parameters(first)):
                self._replaced[first] = f"the {name} of {moment}"
                self._awaited.pop(first, None)
        moments = self._prepared.get(name, {})
        if moment not in moments:
            rates = [float(group.get("lr") or 0.0) for group in optimizer.param_groups]
            self._prepared[name] = dict([*moments.items(), (moment, rates)][-2:])

    def note_step(self, optimizer: Optimizer, moment: str) -> None:
        """Call this before each step. Raises OptionsError if a resumed loop goes back to a replaced optimizer."""
        self._stepped = moment
        if optimizer in self._awaited:
            raise OptionsError(
                f"restore: the loop had replaced its optimizer by {self._awaited[optimizer]}, and now steps with the "
                "first one again: prepare the new one again before the first step, as under `if epoch >= n and not "
                'is_replaced:`, and it gets its saved state; to change only the rate, set param_groups[0]["lr"]'
            )
        if self._replaced.pop(optimizer, None):
            self._alternating.add(optimizer)

    def is_same(self, name: str, moment: str, default: bool) -> bool:
        """Return whether what a resumed loop prepares at `moment` is the saved object of that class, or a further one.

        Only for optimizers is anything known, and not from the checkpoints of versions before 0.17.0.
        """
        saved = self._saved["prepared"].get(name)
        if not saved or moment not in self._prepared.get(name, ()):
            return default
        if moment == self._saved["stepped"] and moment.startswith("epoch"):  # the saved run has come past this place
            return True
        numbers = [int(one.rpartition(" ")[2]) for one in (*saved, moment) if one[-1].isdigit()]
        is_periodic = len(numbers) == 3 and len({later - earlier for earlier, later in pairwise(numbers)}) == 1
        *earlier, last = saved.values()
        return self._prepared[name][moment] == last and not (is_periodic and earlier == [last])

    def state_dict(self, first_optimizers: Sequence[Optimizer]) -> Tree:
        """Empty if the loop has prepared no optimizer during the training. The keys are part of the file format."""
        if not (self._prepared or self._replaced):
            return {}
        replaced = [self._replaced.get(optimizer, "") for optimizer in first_optimizers]
        alternating = [optimizer in self._alternating for optimizer in first_optimizers]
        return {"replaced": replaced, "alternating": alternating, "prepared": self._prepared, "stepped": self._stepped}

    def load_state_dict(self, state: Tree, first_optimizers: Sequence[Optimizer]) -> None:
        if not state:
            return
        self._saved = state
        for optimizer, new, alternates in zip(first_optimizers, state["replaced"], state["alternating"], strict=True):
            if alternates:
                self._alternating.add(optimizer)
            elif new and optimizer not in self._replaced:  # else the loop has prepared it again, or has never stopped
                self._replaced[optimizer] = self._awaited[optimizer] = new


def _list_parameters(optimizer: Optimizer) -> set[object]:
    return {parameter for group in optimizer.param_groups for parameter in group["params"]}
