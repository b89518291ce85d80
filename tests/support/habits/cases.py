"""Draws a loop, its sizes and its mode from a seed."""

import random
from dataclasses import dataclass
from operator import attrgetter

from tests.support.habits import (
    batches,
    datasets,
    draws,
    loops,
    micro,
    models,
    rates,
    saving,
    seeds,
    steps,
    validation,
    whole,
)
from tests.support.habits.script import Script

#: The public classes of these modules. In a loop, a later habit wraps the methods of an earlier one.
HABITS = [
    value
    for module in (micro, batches, datasets, loops, whole, steps, draws, models, validation, rates, saving, seeds)
    for name, value in vars(module).items()
    if isinstance(value, type) and value.__module__ == module.__name__ and not name.startswith("_")
]
#: Habits that are drawn more often, since they change the meaning of many others.
WEIGHTS = {loops.Steps: 6, batches.DrawnBatches: 3, batches.ZippedLoaders: 3, steps.Accumulation: 3}
OTHER_MODES = {
    "local": {"mode": "local", "sync_every": 2},
    "dsgd": {"mode": "dsgd"},
    "dsgt": {"mode": "dsgt"},
    "easgd": {"mode": "easgd"},
    "downpour": {"mode": "downpour"},
    "synchronous downpour": {"mode": "downpour", "synchronous": True},
    "vote": {"mode": "vote"},
    "gem": {"mode": "gem"},
}
ASYNCHRONOUS = ("easgd", "downpour", "gem")
WITH_SERVER = (*ASYNCHRONOUS, "synchronous downpour", "vote")
SPLIT_RANKS = (1, 2, 3, 5)


@dataclass(frozen=True)
class Case:
    seed: int
    habits: tuple
    mode: str
    ranks: int
    workers: int
    batch_size: int
    samples: int
    other_samples: int
    val_samples: int
    #: The part of the training after which it is stopped.
    stop: float
    #: With split_batches, `workers` is the most that take part.
    splits: bool = False
    #: The cures that this conversion lacks.
    left_out: frozenset = frozenset()

    @property
    def cures(self):
        return frozenset(name for habit in self.habits for name in (*habit.switches, *habit.cures))

    @property
    def sample_sizes(self):
        """With split_batches, sizes for half of the loops whose habits allow them; else None."""
        rng = random.Random(f"{self.seed} sizes")
        if not self.splits or rng.random() < 0.5 or not all(habit.takes_sizes for habit in self.habits):
            return None
        return [round(rng.lognormvariate(1, 1)) for _ in range(200)]

    @property
    def global_batch(self):
        """With split_batches, the workers do not divide it."""
        return self.workers * self.batch_size + self.splits

    @property
    def options(self):
        options = {"split_batches": True} if self.splits else OTHER_MODES.get(self.mode, {"mode": self.mode})
        if self.script.micro_batch:
            options = options | {"micro_batch": self.script.micro_batch, "fixed_micro_batches": self.script.is_fixed}
        return options | {name: True for habit in self.habits for name in habit.switches if name not in self.left_out}

    def draw_shares(self, ranks):
        """With split_batches, unequal shares for half of the runs on several ranks; else None."""
        rng = random.Random(f"{self.seed} {ranks}")
        return [rng.randint(1, 3) for _ in range(ranks)] if ranks > 1 and rng.random() < 0.5 else None

    @property
    def script(self):
        return type("Composed", (*sorted(self.habits, key=HABITS.index, reverse=True), Script), {})

    @property
    def is_exact_among_ranks(self):
        """Whether several ranks get the result of one, with split batches."""
        return self.script.is_exact or (self.script.is_fixed and self.script.is_exact_if_fixed)

    @property
    def may_be_refused(self):
        validates = issubclass(self.script, validation.ValidationBySums)
        meets_between_steps = validates and any("epochs" in habit.replaces for habit in self.habits)
        return self.mode != "allreduce" and (meets_between_steps or not self.script.suits_all_modes)

    def __str__(self):
        names = ", ".join(habit.__name__ for habit in self.habits)
        size = f"{self.global_batch}, split" if self.splits else self.batch_size
        size = f"{size} by size" if self.sample_sizes else size
        sizes = f"{self.samples} + {self.val_samples} samples in batches of {size}"
        return f"seed {self.seed}: {names}; {self.mode} on {self.ranks} ranks, {sizes}, stop at {self.stop:.0%}"


def draw_case(seed, splits=False):
    rng = random.Random(seed)
    habits = _draw_habits(rng, HABITS[seed % len(HABITS)])
    habits = tuple(habit for habit in habits if (habit.can_split if splits else not habit.must_split))
    mode = (
        "allreduce" if rng.random() < 0.6 or any(habit.switches for habit in habits) else rng.choice(list(OTHER_MODES))
    )
    validates = any(issubclass(habit, validation.ValidationBySums) for habit in habits)
    if validates and {loops.WhileTrue, loops.RangeOfSteps} & set(habits):
        mode = "allreduce"  # with unequal shares, the workers would validate in different passes
    ranks = rng.choice([1, 2, 2, 3, 3, 3])
    workers = max(1, ranks - (mode in WITH_SERVER))
    batch_size = rng.randint(2, 4)
    if splits:
        mode = "allreduce"
        ranks = rng.choice(SPLIT_RANKS[1:])
        workers = max(SPLIT_RANKS)
    step_size = workers * batch_size + splits

    def draw_samples(whole_steps):
        return whole_steps * step_size + rng.choice([0, 1, 1, batch_size, batch_size + 1, step_size - 1])

    return Case(
        seed,
        habits,
        mode,
        ranks,
        workers,
        batch_size,
        samples=draw_samples(rng.randint(3, 5)),
        other_samples=draw_samples(rng.randint(3, 5)),
        val_samples=max(1, draw_samples(rng.randint(0, 2))),
        stop=rng.random(),
        splits=splits,
    )


def covering_seeds(splits=False):
    """Few seeds that together check the habits on several workers in allreduce, and resume in each other mode."""
    shown = {seed: _shown_by(draw_case(seed, splits)) for seed in range(500)}
    missing = set().union(*shown.values())
    chosen = []
    while missing:
        chosen.append(max(shown, key=lambda seed: len(shown[seed] & missing)))
        missing -= shown[chosen[-1]]
    return sorted(chosen)


def _shown_by(case):
    script = case.script
    if case.workers == 1:
        return {("one worker", case.ranks)}
    if case.mode != "allreduce":
        return {case.mode} if script.can_resume and not case.may_be_refused else set()
    if script.is_fixed and not case.is_exact_among_ranks:
        return set()
    checks = attrgetter("is_exact", "can_resume", "augments")
    return {habit for habit in case.habits if checks(habit) == checks(script)}


def _draw_habits(rng, first):
    habits = [first]
    fitting = HABITS
    for _ in range(rng.randint(2, 5)):
        fitting = [habit for habit in fitting if not (_excludes(habit, habits[-1]) or _excludes(habits[-1], habit))]
        habits += rng.choices(fitting, [WEIGHTS.get(habit, 1) for habit in fitting])
    return tuple(habits)


def _excludes(habit, other):
    return issubclass(habit, other) or bool(set(habit.replaces) & {*other.replaces, *other.needs})
