"""Finds out why the ranks' parts do not add up to the batch of the single-process run."""

from __future__ import annotations

from collections.abc import Sequence

from nnlo.check.arrays import Match, are_close, compare_all, is_part_of
from nnlo.check.finding import SEED_RANKS, Finding, list_some, name_collation_cure
from nnlo.check.randomness import find_batch_draws, list_reading_scopes
from nnlo.check.record import Record, Rereading, State

_IN_BATCH = "in the batch, whose parts do not add up to the batch of one process"


def compare_batches(alone: Record, ranks: Sequence[Record]) -> set[Match]:
    """Return how the ranks' arrays match in any batch; nothing for batches that are collated as micro-batches."""
    batches = zip(*(record.batches for record in (alone, *ranks)), strict=False)
    return {match for whole, *parts in batches for match in compare_all(whole, parts)}


def is_padded(matches: set[Match], alone: Record) -> bool:
    """Return whether these `matches` of batches show that each part is padded by itself."""
    return Match.SHAPES in matches and Match.RENUMBERED not in matches and "collate_whole" not in alone.options


def may_be_read_otherwise(alone: Record, ranks: Sequence[Record]) -> bool:
    """Return whether a dataset or `collate_fn` was watched, and the batches are not known to agree."""
    matches = compare_batches(alone, ranks)
    return bool(alone.reading) and not (matches and matches.isdisjoint({Match.VALUES, Match.SHAPES}))


def blame_state(alone: Record, ranks: Sequence[Record], rereading: Rereading) -> Finding | None:
    """Return a diagnosis if the dataset or `collate_fn` keeps a state between calls, and its results differ."""
    matches = compare_batches(alone, ranks)
    may_differ = Match.VALUES in matches or not matches
    agreements = compare_samples(alone, ranks)
    if rereading.dataset and (not all(agreements) if agreements else may_differ):
        return _explain_dataset(rereading.dataset, rereading.seeds_samples, alone)
    if rereading.collate_fn and may_differ:
        return _explain_collate_fn(rereading.collate_fn, alone)
    return None


def compare_samples(alone: Record, ranks: Sequence[Record]) -> list[bool]:
    """Return, for each rank whose samples were seen before `collate_fn`, whether they are those of one process."""
    agreements = []
    for record in ranks:
        pairs = [
            (expected.samples[row], digest)
            for name, expected in alone.reading.items()
            if name in record.reading
            for row, digest in record.reading[name].samples.items()
            if row in expected.samples
        ]
        if pairs:
            agreements.append(all(are_close(*pair) for pair in pairs))
    return agreements


def _name_generator(state: State) -> str:
    return f"the generator {list_some(state.names)}" if state.names else "a generator that the script has made"


def _name_cursor(state: State) -> str:
    return f": each call changes {list_some(state.names)}" if state.names else ""


def _use_global_generators(alone: Record) -> str:
    further = "" if alone.options & {"collate_whole", "fixed_micro_batches"} else f", and {name_collation_cure(alone)}"
    return f"draw from the global generators instead{further}"


def _explain_dataset(state: State, seeds_samples: bool, alone: Record) -> Finding:
    if not state.is_generator:
        place = "in the dataset, which returns another sample for the same index, as with a cursor"
        further = "" if state.names else "; draw only from the global generators"
        cure = f"choose the sample by its index alone, and leave the order to a sampler{further}"
        return Finding(place + _name_cursor(state), cure)
    place = f"in the dataset, where {_name_generator(state)} gives a sample other numbers than in one process"
    if not seeds_samples:
        return Finding(place, _use_global_generators(alone))
    return Finding(place, "seed it for each sample, in __getitem__, with a number such as np.random.randint(2**31)")


def _explain_collate_fn(state: State, alone: Record) -> Finding:
    if state.is_generator:
        place = f"in collate_fn, where {_name_generator(state)} gives a part other numbers than in one process"
        return Finding(place, _use_global_generators(alone))
    place = f"in collate_fn, which makes another batch of the same samples when it is called again{_name_cursor(state)}"
    return Finding(place, "make the batch from its samples alone")


def explain_batch(alone: Record, ranks: Sequence[Record], rereading: Rereading) -> Finding:
    """Return the diagnosis for batches that differ, if `blame_state` has none.

    Rank 0 starts with the seeds of the single process. So if only the other ranks differ, they lack a common seed.
    """
    agreements = compare_samples(alone, ranks)
    if not all(agreements):
        place = f"{_IN_BATCH}: the ranks have other samples"
        if agreements[0]:
            return Finding(place, "make or split the data under one seed on all ranks, and not in the order of a set")
        return Finding(place, ruled_out="collate_fn, and a dataset that returns other samples for the same index")
    if lines := find_batch_draws(list_reading_scopes(alone, ranks)):
        cause = f"in {' and in '.join(lines)}, collate_fn draws other random numbers for each part"
        return Finding(f"{_IN_BATCH}: {cause}", name_collation_cure(alone))
    mixes = Match.VALUES in rereading.pieces and "collate_whole" not in alone.options
    batches = zip(alone.batches, ranks[0].batches, strict=False)
    arrays = (pair for whole, first in batches for pair in zip(whole, first, strict=False))
    if not mixes and all(is_part_of(whole, first) is not False for whole, first in arrays):
        return Finding(f"{_IN_BATCH}: it agrees only on rank 0, which has the same seeds", SEED_RANKS)
    if "collate_whole" in alone.options or not alone.reading:
        return Finding(_IN_BATCH, ruled_out="a collate_fn that mixes or pads the samples, since batches are made whole")
    return Finding(f"{_IN_BATCH}: a sample depends on the others that are collated with it", name_collation_cure(alone))
