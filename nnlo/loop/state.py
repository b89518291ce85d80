"""The per-worker state of a custom loop that checkpoints hold: prepared objects, logs and position."""

from __future__ import annotations

import copy
from dataclasses import dataclass, field
from enum import Enum, auto

import torch

from nnlo.loop.calls.scores import Scores
from nnlo.loop.data.contents import Contents
from nnlo.loop.data.iterators import Iterators
from nnlo.loop.data.passes import EpochPasses
from nnlo.loop.diagnostics.shard_scores import ShardScores
from nnlo.loop.generators import Generators
from nnlo.loop.logs import VALIDATION_PREFIX, Means
from nnlo.loop.objects import LoopObjects
from nnlo.loop.roles.norm_names import NormNames
from nnlo.loop.values import ScriptValues
from nnlo.storage.serialize import Tree

_POSITION = ("step", "phase", "first_epoch", "first_step", "is_within_epoch", "start", "backward_passes")


class Gradients(Enum):
    """What has been accumulated in `.grad` since the last optimizer step."""

    CLEAN = auto()
    LOCAL = auto()  # gradients of this worker, which still have to be averaged
    REDUCED = auto()  # gradients that are ready for the step


@dataclass(eq=False)
class LoopState:
    """The state of a custom loop on one worker."""

    has_checkpoints: bool
    objects: LoopObjects = field(default_factory=LoopObjects)
    iterators: Iterators = field(default_factory=Iterators)
    passes: EpochPasses = field(default_factory=EpochPasses)
    values: ScriptValues = field(default_factory=ScriptValues)  # see `Run.state`
    generators: Generators = field(default_factory=Generators)
    contents: Contents = field(default_factory=dict)  # a fingerprint of the first loader's dataset when the run began
    logs: Means = field(default_factory=Means)  # the values of `Run.log` in this epoch
    scores: Scores = field(default_factory=Scores)  # where the script has validated in this epoch, with which weights
    shard_scores: ShardScores = field(default_factory=ShardScores)
    recent_logs: Means = field(default_factory=Means)  # with `log_every`, the training logs since the last update
    epoch: int = 0
    step: int = 0  # see `Run.step`
    has_stepped: bool = False  # whether there has been a step that `step` does not count yet
    phase: int = 0  # the current call of `Run.epochs` or `Run.steps`, or training outside them, from 0
    first_epoch: int = 0  # the epoch at which the phase has begun
    first_step: int = 0  # the step at which the phase has begun
    start: int = 0  # the `start` that the phase has given `Run.epochs`
    backward_passes: int = 0  # the number of backward passes since the first `Run.split`
    is_within_epoch: bool = False  # whether the script has trained in this epoch
    epoch_random: Tree = None  # the RNG state when this epoch of `Run.epochs` began, so that a resume repeats its draws
    gradients: Gradients = Gradients.CLEAN
    has_gathered: bool = False  # whether backward passes may lead through a gather or a synchronised BatchNorm layer
    norm_names: NormNames = field(default_factory=NormNames)  # the numbers and names of the synchronised layers
    loss_weight: float | None = None  # within a backward pass that communicates, the weight of its loss
    trains_in_eval_mode: bool = False  # whether the last pass that communicated had no model in training mode
    has_gathered_outputs: bool = False  # whether a gather has joined rows with gradients since the last loss
    has_late_logs: bool = False  # whether values were logged after the training, which the workers have yet to average
    earlier_entries: Tree = field(default_factory=dict)  # override `state_dict` while an exit saves an earlier state
    _split_evaluation: tuple[object, ...] | None = None  # the `_moment` of the last `Run.split` without gradients

    @property
    def _moment(self) -> tuple[object, ...]:
        """A marker of the loop's position, which changes when the script steps or fetches from another iterator."""
        return self.step, self.epoch, self.iterators.drawn.fetched, self.iterators.latest

    @property
    def has_split_evaluation(self) -> bool:
        """Whether the script's latest batch is this worker's slice from a `Run.split` call under `no_grad`."""
        return self._split_evaluation == self._moment

    def note_split_evaluation(self) -> None:
        self._split_evaluation = self._moment

    @property
    def is_in_train_mode(self) -> bool:
        """Whether any of the models that are trained is in training mode."""
        modules = self.objects.modules
        return any(module.training for module in (len(modules) > 1 and self.objects.list_trained()) or modules)

    @property
    def has_pending_gradients(self) -> bool:
        return self.gradients is not Gradients.CLEAN

    @property
    def data_epoch(self) -> int:
        """The epoch to pass to samplers and datasets, including the epochs that `Run.epochs(start=)` skips."""
        return self.epoch + max(0, self.start - self.first_epoch)

    @property
    def has_validated(self) -> bool:
        """Whether the script has logged a `val_` metric in this epoch."""
        return any(name.startswith(VALIDATION_PREFIX) for name in self.logs)

    def close_scores(self) -> None:
        """Call this where a training step may begin, before any of its collectives; see `ShardScores`."""
        if self.shard_scores.is_waiting and torch.is_grad_enabled() and self.is_in_train_mode:
            self.shard_scores.close()

    def count_step(self) -> None:
        """Increment `step` if an optimizer has stepped since the last call. Call this when a batch is done."""
        self.step += self.has_stepped
        self.has_stepped = False

    def begin_phase(self, number: int, start: int = 0) -> None:
        self.phase = number
        self.start = start
        self.first_epoch = self.epoch
        self.first_step = self.step
        self.passes = EpochPasses()

    def state_dict(self) -> Tree:
        """Return this worker's loop state for a checkpoint. The keys are part of the file format."""
        state = {
            "objects": self.objects.state_dict(),
            **self.values.state_dict(),
            "contents": self.contents,
            "logs": self.logs.read(),
            **self.scores.state_dict(),
            "recent_logs": self.recent_logs.read(),
            "epoch_random": self.epoch_random,
            "script_random": self.generators.save_script(),
            "epoch_passes": self.passes.state_dict(),
            "position": {name: getattr(self, name) for name in _POSITION} | self.iterators.state_dict(),
            **self.earlier_entries,
        }
        if self.has_pending_gradients:
            gradients = [parameter.grad for parameter in self.objects.module.parameters()]
            state["gradients"] = [None if gradient is None else gradient.to_dense() for gradient in gradients]
        return state

    def load_state_dict(self, state: Tree) -> None:
        """Load a `state_dict`, except the iterators' positions. Raise OptionsError if the prepared objects differ."""
        self.objects.load_state_dict(state["objects"])
        self.values.load_state_dict(state)
        self.iterators.load_draws(state["position"])
        self.passes.load_state_dict(state["epoch_passes"])
        self.logs = Means(copy.deepcopy(state["logs"]))
        self.scores.load_state_dict(state)
        self.recent_logs = Means(copy.deepcopy(state["recent_logs"]))
        self.epoch_random = state["epoch_random"]
        self.generators.load_script(state["script_random"])
        for name in _POSITION:
            setattr(self, name, state["position"][name])
        self.gradients = Gradients.REDUCED if "gradients" in state else Gradients.CLEAN
        for parameter, gradient in zip(self.objects.module.parameters(), state.get("gradients", ()), strict=False):
            parameter.grad = None if gradient is None else gradient.to(parameter.device, copy=True)
