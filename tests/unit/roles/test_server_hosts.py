"""The warning of servers that share a host while another host has none."""

from __future__ import annotations

import os

import pytest

from nnlo.roles.shards import sizing
from nnlo.topology import Topology


def warnings_for(hosts: str, servers: int, team: int = 1, first_rank: int = 0, **variables: str) -> list[str]:
    """The warnings for ranks whose hosts are these letters, under a launcher that sets `variables`."""
    warnings: list[str] = []
    topology = Topology.of(len(hosts), processes=team, servers=servers)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "environ", variables)
        patch.setattr(sizing, "warn_once", warnings.append)
        sizing.warn_of_crowded_servers(topology, list(hosts), range(first_rank, first_rank + len(hosts)))
    return warnings


def test_the_warning_names_a_crowded_host_and_a_free_one() -> None:
    (warning,) = warnings_for("abbabcc", 3)
    assert warning.startswith("--n-servers 3: 2 servers share the link of b, while c has no server: ")


@pytest.mark.parametrize(
    ("hosts", "servers"), [("aaaa", 2), ("aabb", 1), ("abab", 2), ("abcabc", 2), ("ababab", 4), ("abcd", 2)]
)
def test_a_right_placement_gets_no_warning(hosts: str, servers: int) -> None:
    assert warnings_for(hosts, servers) == []


def test_a_block_of_a_search_gets_no_warning() -> None:
    assert warnings_for("aabb", 2, first_rank=1) == []


@pytest.mark.parametrize(
    ("variables", "alone", "in_teams"),
    [
        ({"SLURM_STEP_NUM_TASKS": "6"}, "srun --distribution=cyclic", "srun --distribution=arbitrary"),
        ({"SLURM_STEP_NUM_TASKS": "2", "OMPI_COMM_WORLD_SIZE": "6"}, "--map-by node", "FILE --map-by seq"),
        ({"PMI_SIZE": "6"}, "mpirun -ppn 1", "mpirun -f FILE"),
        ({"FLUX_JOB_SIZE": "6", "PMI_SIZE": "6"}, "--taskmap=cyclic", "--taskmap=hostfile:FILE"),
        ({"JSM_NAMESPACE_SIZE": "6"}, "spread ranks 0 to 1 over the hosts", "of 2 consecutive ranks on one host"),
    ],
)
def test_the_advice_fits_the_launcher_and_the_teams(variables: dict[str, str], alone: str, in_teams: str) -> None:
    assert warnings_for("aaabbb", 2, **variables)[0].endswith(alone)
    assert warnings_for("aaabbb", 2, team=2, **variables)[0].endswith(in_teams)
