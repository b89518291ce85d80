"""What the ranks of a search do: which of them are workers, whether the blocks suit the training, and how to say so."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from nnlo.errors import OptionsError
from nnlo.logs import LOG
from nnlo.optimize.training.cross_validation import fold_groups
from nnlo.options import build_options, flag_of
from nnlo.text.formatting import pluralize
from nnlo.topology import Blocks, Topology
from nnlo.training.config.ranks import RanksArguments

#: Up to which size to look for blocks that suit a training, if the job has fewer ranks.
_LARGEST_ADVICE = 128

#: Raises OptionsError if a training cannot have that number of workers.
WorkersCheck = Callable[[int], None]


@dataclass(frozen=True)
class Allocation:
    """How a search uses its ranks.

    Attributes:
        name: The name of the model or the function.
        workers: The ranks that do the `work`; None if only the trials know them.
        work: What the workers do, in words; `{s}` is the ending for a single worker.
        is_wasteful: Whether half of the ranks only serve, and the user has not asked for that.
        may_split: Whether the mode of the trials allows split batches.
    """

    name: str
    blocks: Blocks
    workers: Collection[int] | None
    work: str = "compute{s} gradients"
    is_wasteful: bool = False
    may_split: bool = True

    def count_ranks(self, trials: int) -> tuple[int, int] | None:
        """The number of workers that get one of so many trials, and of all ranks; None if the workers are not known."""
        if self.workers is None:
            return None
        return sum(self.blocks.block(rank) <= trials for rank in self.workers), self.blocks.ranks

    def describe(self, trials: int) -> str:
        """Such as "mnist: a dispatcher and 2 blocks of 3 ranks, 10 trials; 4 of 7 ranks compute gradients"."""
        parts = [f"{self.name}: {self.blocks}, {pluralize(trials, 'trial')}"]
        if counts := self.count_ranks(trials):
            workers, ranks = counts
            parts.append(f"{workers} of {ranks} ranks {self.work.format(s='s' * (workers == 1))}")
        if trials < self.blocks.count:
            parts.append(f"there are fewer trials than blocks, which leaves {self.blocks.count - trials} idle")
        return "; ".join(parts)

    def warn_of_waste(self) -> None:
        if self.is_wasteful:
            LOG.warning(
                "by default a block has 2 ranks, and one of them computes no gradients: give --block-size 1 to train "
                "a trial on each rank%s",
                ", or give --split-batches to let both ranks train" if self.may_split else "",
            )


@dataclass(frozen=True)
class BlockRoles:
    """The roles that the trainings of a search give to the ranks of a block.

    Attributes:
        options: The options of each training.
        master_trains: Whether the first rank of a training is a worker too.
        folds: The number of folds. A large block trains several at once, each with a master of its own.
    """

    options: RanksArguments
    master_trains: bool
    folds: int

    @classmethod
    def of(cls, options: Mapping[str, Any], folds: int) -> BlockRoles:
        """The roles by the user's plain `options`. Raises OptionsError."""
        ranks = build_options(RanksArguments, options)
        return cls(ranks, options.get("master_trains", bool(ranks.split_batches)), folds)

    def topology(self, ranks: int) -> Topology:
        """The roles of so many ranks in a training. Raises OptionsError if they cannot take them."""
        return Topology.of(ranks, self.options.n_masters, self.options.n_processes, self.options.n_servers)

    def list_masters(self, blocks: Blocks) -> list[int]:
        """The first rank of each training. It validates, and may be a worker too."""
        return [ranks[0] for block in blocks for ranks in self._divide(block)]

    def list_workers(self, blocks: Blocks) -> list[int]:
        """The ranks that compute gradients."""
        return [rank for block in blocks for ranks in self._divide(block) for rank in self._find_workers(ranks)]

    def count_workers(self, size: int) -> set[int]:
        """The numbers of workers in the trainings of a block of that size. Raises OptionsError if it has no roles."""
        return {len(self._find_workers(ranks)) // self.options.n_processes for ranks in self._divide(range(size))}

    def _divide(self, block: Sequence[int]) -> list[tuple[int, ...]]:
        """The ranks of each training that a block runs at the same time."""
        return [group.ranks for group in fold_groups(block, self.folds, self.topology)]

    def _find_workers(self, ranks: Sequence[int]) -> list[int]:
        """The ranks of one training that compute gradients. Raises OptionsError if they cannot take its roles."""
        hosts_master = self.master_trains or len(ranks) == 1
        rank_of_node = [ranks[0], *ranks] if hosts_master else ranks
        return [rank_of_node[node.rank] for node in self.topology(len(rank_of_node)).nodes if node.worker]

    def check(self, blocks: Blocks, check_workers: WorkersCheck | None = None) -> None:
        """Raises OptionsError, which names a size that works, if a training cannot run on one of the `blocks`.

        If no size works, the options have another fault, which the caller names.
        """
        for size in sorted(set(map(len, blocks))):
            problem = self._find_problem(size, check_workers)
            if problem and (advice := self._advise(blocks.ranks, check_workers)):
                raise OptionsError(f"{problem}: {advice}")

    def _find_problem(self, size: int, check_workers: WorkersCheck | None) -> str | None:
        """Why a block of that size cannot train a trial; None if it can."""
        block = f"a block of {pluralize(size, 'rank')}"
        try:
            counts = self.count_workers(size)
        except OptionsError:
            given = {name: getattr(self.options, name) for name in ("n_masters", "n_servers", "n_processes")}
            flags = " ".join(f"{flag_of(name)} {count}" for name, count in given.items() if count > 1)
            return f"{flags} does not fit {block}"
        shares = len(self.options.fixed_shares)
        for workers in sorted(counts):
            if shares not in (0, workers):
                given_shares = f"--batch-shares has {pluralize(shares, 'share')}"
                return f"{given_shares}, and {block} has {pluralize(workers, 'worker')}"
            try:
                if check_workers is not None:
                    check_workers(workers)
            except OptionsError as error:
                return f"{block} does not suit the mode ({error})"
        return None

    def _advise(self, ranks: int, check_workers: WorkersCheck | None) -> str | None:
        """The smallest size that works on so many ranks, or else on other numbers; None if no size works."""
        for size in range(1, ranks):
            if (ranks - 1) % size == 0 and self._find_problem(size, check_workers) is None:
                return f"give --block-size {size}"
        for size in range(1, max(ranks, _LARGEST_ADVICE)):
            if self._find_problem(size, check_workers) is None:
                below = 1 + max(1, (ranks - 1) // size) * size
                return f"give --block-size {size}, and start {below} or {below + size} ranks"
        return None
