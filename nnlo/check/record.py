"""The data that `nnlo check` records of one run of the script: batches, layer calls, random draws and gradients."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum, auto
from typing import NamedTuple

from nnlo.check.arrays import Match, Numbers, Summary
from nnlo.observer import Feature


class Source(Enum):
    """Which random generator a call of a random function has used."""

    #: A global generator, while it is seeded differently on each worker.
    WORKER = auto()
    #: A global generator at any other time, as within `same_random`.
    SCRIPT = auto()
    #: A `torch.Generator` that the script has passed to the call.
    GENERATOR = auto()


class DrawKind(Enum):
    """How a random draw on a rank relates to the corresponding draw of the single-process run."""

    #: Both draws have the same shape and numbers.
    ALIKE = auto()
    #: The rank's draw has the same shape, but other numbers.
    OWN = auto()
    #: The rank draws a row for each of its samples, and was given those rows of the single-process draw.
    ROWS = auto()
    #: The draw is noise without a batch axis to slice, and was replaced by a constant.
    CONSTANT = auto()
    #: The rank permutes only its own samples instead of the global batch.
    PERMUTATION = auto()
    #: The check could not match the draw with a single-process draw.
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
    """The random draws that one run has made during one step, or while loading one batch."""

    draws: DrawsByLine = field(default_factory=dict)  # from torch and from the global generators
    states: set[int] = field(default_factory=set)  # checksums of the script's own generators that were used
    samples: dict[int, float] = field(default_factory=dict)  # by row in the global batch, checksums before collation
    has_rows: bool = True  # whether nnlo could cut the collated batch by rows


class State(NamedTuple):
    """What a dataset or `collate_fn` carries from call to call: a generator or a cursor, with any names found."""

    names: list[str]
    is_generator: bool


@dataclass
class Rereading:
    """What calling the dataset and `collate_fn` twice with the same input has shown.

    Attributes:
        dataset: The state on which its samples depend, if any.
        collate_fn: The state on which its batches depend, if any.
        seeds_samples: Whether each sample is read with a seed of its own.
        pieces: How micro-batches or halves of a batch, collated apart, match the whole; empty if that is not known.
    """

    dataset: State | None = None
    collate_fn: State | None = None
    seeds_samples: bool = True
    pieces: set[Match] = field(default_factory=set)

    def merge(self, other: Rereading) -> Rereading:
        """Return what this batch and the `other` have shown together."""
        reader = self if self.dataset else other
        collate_fn = self.collate_fn or other.collate_fn
        return Rereading(reader.dataset, collate_fn, reader.seeds_samples, self.pieces | other.pieces)


class Place(NamedTuple):
    """Identifies where tensors were recorded: at the input or the output of a named layer."""

    layer: str
    is_input: bool
    is_model: bool = False
    is_batch_norm: bool = False
    is_prepared: bool = True
    is_time_first: bool = False
    has_own_forward: bool = False


class LayerCall(NamedTuple):
    place: Place
    arrays: list[Summary]


@dataclass
class GatherCall:
    """A recorded call of `nnlo.gather` or `run.gather`, with summaries of what it has got and returned."""

    place: str  # the file and line of the call
    arrays: list[Summary]
    gathered: list[Summary]
    has_derivative: bool = False  # whether a derivative was taken through the gather before a loss's backward pass


class LossCall(NamedTuple):
    """A loss, recorded just before its backward pass, with its weight among the ranks; see `Observer.see_loss`."""

    value: float
    weight: float
    is_summed: bool = False
    is_of_fit: bool = False
    place: str = "loss"


Event = LayerCall | GatherCall | LossCall


@dataclass
class ObservedStep:
    """What was recorded of one optimizer step, with the events and random draws since the previous step."""

    weights: Numbers  # the `sketch` of the weights before the step
    gradient: Numbers  # the `sketch` of the gradient
    events: list[Event] = field(default_factory=list)
    randomness: Randomness = field(default_factory=Randomness)
    batches: int = 0  # the training batches fetched so far
    has_changed_gradients: bool = False  # whether a manual step has changed the gradients before their averaging


@dataclass
class Record:
    """Everything that one process has recorded of the script's run, either alone or as one of the ranks.

    Attributes:
        batches: The arrays of each training batch.
        reading: The random draws made while loading each batch, by a batch name that is the same in all runs.
        rereading: In the run that reads everything twice, what that has shown.
        constants: Checksums of the values that a step may use, from before the first step; see `digest_values`.
        unfinished: The random draws since the last completed step.
        options: The names of the training options that are set and matter for the diagnosis.
        obstacles: For each feature that the job would refuse, what the user has to change first.
        fixed_size: The samples in a micro-batch, with `fixed_micro_batches`.
        has_other_micro_batches: Whether a part has begun within a micro-batch of the single-process run.
        taken_out: What the check has turned off in this script, apart from noise.
        omissions: What the check cannot cover in this script, beyond its usual limits.
        failure: Why the run has ended early, as a sentence about the script without its subject.
        is_wrong_use: Whether the failure is a wrong use of nnlo, or of the command.
        is_found_by_nnlo: Whether nnlo has raised the error, as it does when the workers disagree.
        is_own_error: Whether the check's own code has failed. Then `failure` is the type and message of that error.
    """

    steps: list[ObservedStep] = field(default_factory=list)
    batches: list[list[Summary]] = field(default_factory=list)
    reading: dict[str, Randomness] = field(default_factory=dict)
    rereading: Rereading = field(default_factory=Rereading)
    constants: dict[str, int] = field(default_factory=dict)
    unfinished: Randomness = field(default_factory=Randomness)
    options: set[str] = field(default_factory=set)
    obstacles: dict[Feature, list[str]] = field(default_factory=dict)
    fixed_size: int | None = None
    has_other_micro_batches: bool = False
    taken_out: set[str] = field(default_factory=set)
    omissions: list[str] = field(default_factory=list)
    failure: str | None = None
    is_wrong_use: bool = False
    is_found_by_nnlo: bool = False
    is_own_error: bool = False

    def strip(self) -> Record:
        """Return a copy with only the weights, gradients and random draws, for sending to the ranks as reference."""
        steps = [ObservedStep(step.weights, step.gradient, [], step.randomness) for step in self.steps]
        return Record(steps, reading=self.reading)
