"""What one process has seen of a run."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum, auto
from typing import NamedTuple

from nnlo.check.arrays import Numbers, Summary


class Source(Enum):
    """The generator of a draw."""

    #: A global one, while it has the worker's own numbers.
    WORKER = auto()
    #: A global one at another time, as within `same_random`.
    SCRIPT = auto()
    #: One that the script has passed to torch.
    GENERATOR = auto()


class DrawKind(Enum):
    """How a draw relates to the draw of one process."""

    #: It has the same shape and numbers.
    ALIKE = auto()
    #: It has the same shape and other numbers.
    OWN = auto()
    #: It has a row for each sample of the part, and was given its rows.
    ROWS = auto()
    #: It is noise of another shape, and has one number in all elements.
    CONSTANT = auto()
    #: It permutes a part instead of the batch.
    PERMUTATION = auto()
    UNALIGNED = auto()


class Draw(NamedTuple):
    seed: int
    shape: tuple[int, ...]
    kind: DrawKind
    source: Source


#: The draws of each line of code, in their order.
DrawsByLine = dict[str, list[Draw]]


@dataclass
class Randomness:
    """The random numbers of a step, or of reading a batch.

    Attributes:
        draws: The draws from torch and from the global generators.
        states: Digests of the script's own generators of NumPy and Python that have drawn.
        is_augmented: Whether the dataset has drawn.
        samples: A number that tells the samples of the global batch apart, as they are before `collate_fn`.
    """

    draws: DrawsByLine = field(default_factory=dict)
    states: set[int] = field(default_factory=set)
    is_augmented: bool = False
    samples: float = 0.0


class Place(NamedTuple):
    """The input or the output of a layer."""

    layer: str
    is_input: bool
    is_model: bool = False
    is_batch_norm: bool = False
    is_prepared: bool = True
    is_time_first: bool = False


class LayerCall(NamedTuple):
    place: Place
    arrays: list[Summary]


@dataclass
class GatherCall:
    """A call of `nnlo.gather` or `run.gather`.

    Attributes:
        place: Its line of code.
        arrays: Its argument.
        gathered: Its result.
        has_derivative: Whether a derivative was taken through it before the backward pass of a loss.
    """

    place: str
    arrays: list[Summary]
    gathered: list[Summary]
    has_derivative: bool = False


class LossCall(NamedTuple):
    """The start of a backward pass; see `Observer.see_loss`."""

    value: float
    weight: float
    is_summed: bool = False
    is_of_fit: bool = False
    place: str = "loss"


Event = LayerCall | GatherCall | LossCall


@dataclass
class ObservedStep:
    """A step of an optimizer.

    Attributes:
        weights: The `sketch` of the weights before the step.
        gradient: The `sketch` of the gradient.
        events: What has happened since the step before, in its order.
        randomness: What was drawn in that time.
        batches: The number of batches so far.
    """

    weights: Numbers
    gradient: Numbers
    events: list[Event] = field(default_factory=list)
    randomness: Randomness = field(default_factory=Randomness)
    batches: int = 0


@dataclass
class Record:
    """A run in one process, or on one rank.

    Attributes:
        steps: The steps of all optimizers.
        batches: The arrays of each training batch.
        reading: The random numbers of reading each batch, by a name that is alike in all runs.
        unfinished: The random numbers since the last step.
        options: The names of the training's options that are set.
        taken_out: What the check has turned off in this script, apart from noise.
        omissions: What this run leaves unchecked, beyond what all do.
        failure: Why the run has ended early, as a sentence about the script without its subject.
        is_wrong_use: Whether that is the user's wrong use of nnlo, or of the command.
        is_found_by_nnlo: Whether nnlo has raised the error, as it does when the workers disagree.
    """

    steps: list[ObservedStep] = field(default_factory=list)
    batches: list[list[Summary]] = field(default_factory=list)
    reading: dict[str, Randomness] = field(default_factory=dict)
    unfinished: Randomness = field(default_factory=Randomness)
    options: set[str] = field(default_factory=set)
    taken_out: set[str] = field(default_factory=set)
    omissions: list[str] = field(default_factory=list)
    failure: str | None = None
    is_wrong_use: bool = False
    is_found_by_nnlo: bool = False

    def strip(self) -> Record:
        """What the ranks have to know of the run in one process: its gradients and its random numbers."""
        steps = [ObservedStep(step.weights, step.gradient, [], step.randomness) for step in self.steps]
        return Record(steps, reading=self.reading)
