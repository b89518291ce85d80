"""The options that divide the ranks of a job into masters and workers."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from nnlo.combinations import Facts
from nnlo.errors import OptionsError
from nnlo.options import Options, option, split_words

_TEAM_BACKENDS = ("mpi", "gloo", "nccl")
_COLLECTIVE_BACKENDS = ("auto", "mpi", "mpi-native", "torch")


@dataclass(frozen=True, kw_only=True)
class RanksArguments(Options):
    """Ranks"""

    split_batches: bool | None = option(
        None,
        help="--mode split, in which rank 0 trains too, as with --master-trains. Turned off without --mode, it means "
        "--mode downpour",
    )
    batch_shares: str | None = option(
        None,
        help="with split batches, each worker's share of a batch, such as 3,3,2,2; or auto, to follow the workers' "
        "speeds; by default, the shares are equal",
        metavar="SHARES",
        or_numbers=True,
    )
    sample_sizes: str | None = option(
        None,
        help="with split batches, the dataset or column in the training files that holds each sample's size, such "
        "as its tokens or atoms: each batch is sorted by size, and cut into parts of equal cost. fit() also takes an "
        "array",
        metavar="NAME",
    )
    gather_loss: bool | None = option(
        None,
        help="with split batches or teams, compute the loss from the outputs and labels of the global batch; by "
        "default, that is done up to 256 MiB unless the loss is known to be a mean. Turn it off for a mean of your "
        "own, which also skips the comparison of a batch with its parts",
    )
    sync_batchnorm: bool | None = option(
        None,
        help="in --mode allreduce, let BatchNorm layers normalise over the samples of all workers; the default with "
        "split batches, and within a team",
    )
    collate_whole: bool = option(
        False,
        help="collate the whole batch, and then cut it by rows into the parts of split batches and into "
        "micro-batches; for a collate_fn that mixes or pads the samples",
    )
    micro_batch: int | None = option(
        None,
        help="gradient accumulation: the model gets at most N samples at once, and the weights stay those of the whole "
        "batch; with --batch all, the default is 256",
        metavar="N",
        at_least=1,
    )
    fixed_micro_batches: bool = option(
        False,
        help="with split batches, cut the global batch into the same micro-batches on any number of ranks, so that "
        "dropout gives the same weights too",
    )
    share_validation: bool | None = option(
        None,
        help="let all ranks share the batches of validation, --test-data and --evaluate; your steps, hooks and "
        "loss then see only the batches of their rank. Without these, it is the default for a validation on GPUs if "
        "rank 0 trains in --mode split",
    )
    master_trains: bool | None = option(
        None,
        help="make rank 0 a worker too, so that N ranks are N workers; not with a parameter server. In split, it is "
        "the default if rank 0 has a GPU to itself",
    )
    n_masters: int = option(
        1,
        help="number of masters; if there are several, rank 0 is the root and the others are aggregators, which "
        "share the workers",
        metavar="K",
        at_least=1,
    )
    n_servers: int = option(
        1,
        help="number of parameter servers: ranks 0 to S - 1 each hold a slice of the weights and of the optimizer's "
        "state, and so share the traffic; --dry-run advises a number",
        metavar="S",
        also="num_servers",
        at_least=1,
    )
    n_processes: int = option(
        1, help="ranks per worker; they split every batch among themselves", metavar="P", at_least=1
    )
    team_backend: str = option(
        "mpi", help="library that sums the gradients of a worker's ranks", choices=lambda: _TEAM_BACKENDS
    )
    collective_backend: str = option(
        "auto",
        help="library that combines the workers' updates in allreduce, local and --exchange collective: torch is "
        "torch.distributed on the workers' devices (NCCL, XCCL; gloo on CPUs), and auto uses it for GPUs where it can; "
        "mpi sums long vectors in a ring of the hosts, and mpi-native leaves them to the MPI library's own collectives",
        choices=lambda: _COLLECTIVE_BACKENDS,
        metavar="BACKEND",
    )

    def check(self) -> None:
        if self.batch_shares is None or self.has_automatic_shares:
            return
        words = split_words(self.batch_shares)
        if not words or not all(word.isdecimal() and int(word) for word in words):
            raise OptionsError(
                f"--batch-shares must be auto or whole numbers above 0, such as 3,3,2,2, not {self.batch_shares!r}"
            )

    def facts(self) -> Facts:
        facts = super().facts()
        if self.split_batches is None:  # its rules wait until the mode is settled
            del facts["--split-batches"]
        return facts

    @property
    def has_automatic_shares(self) -> bool:
        """Whether the shares of a batch follow the workers' speeds."""
        return self.batch_shares == "auto"

    @property
    def fixed_shares(self) -> tuple[int, ...]:
        """The shares that the user has listed, if any."""
        return () if self.has_automatic_shares else tuple(map(int, split_words(self.batch_shares or "")))

    def first_shares(self, workers: int) -> tuple[int, ...]:
        """The shares with which so many workers begin: equal, unless the user has listed a share for each."""
        return self.fixed_shares if len(self.fixed_shares) == workers else (1,) * workers

    def recorded(self) -> dict[str, Any]:
        switches = ("split_batches", "master_trains", "collate_whole", "fixed_micro_batches")
        omitted = {("n_servers", 1), ("collective_backend", "auto"), *((name, False) for name in switches)}
        given = ((name, value) for name, value in super().recorded().items() if value is not None)
        return {name: value for name, value in given if (name, value) not in omitted}
