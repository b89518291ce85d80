"""How a search divides its ranks, what it says of them, and which options need other blocks."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from nnlo.algos.downpour import Downpour
from nnlo.errors import OptionsError
from nnlo.manager.devices import VisibleDevices, choose_devices
from nnlo.optimize.plan import SearchPlan
from nnlo.optimize.python.config import PythonSearchConfig
from nnlo.optimize.training.allocation import BlockRoles
from nnlo.topology import Blocks
from nnlo.training.config.devices import DeviceArguments
from tests.support.loops import warnings_of_nnlo
from tests.support.search_calls import TRAIN, VAL, build


def list_sizes(most_ranks: int) -> list[tuple[int, int]]:
    """Each number of ranks, with each size of blocks up to it."""
    return [(ranks, size) for ranks in range(2, most_ranks + 1) for size in range(1, ranks + 1)]


def plan_search(ranks: int, space: dict[str, Any] | None = None, trials: int = 10, **options: Any) -> SearchPlan:
    data = (TRAIN, None if "n_fold" in options else VAL)
    comm = SimpleNamespace(size=ranks, rank=0)
    config = PythonSearchConfig(build, space or {"width": (1, 500)}, data, trials, comm, options)
    return config.build_plan(config.load_space(), verbose=False)


@pytest.mark.parametrize(
    ("ranks", "size", "sizes"),
    [
        (8, 4, [3, 4]),
        (8, 3, [3, 3, 1]),
        (8, 8, [7]),
        (8, 7, [7]),
        (9, 4, [4, 4]),
        (4, 2, [1, 2]),
        (2, 2, [1]),
        (2, None, [1]),
        (4, None, [1, 1, 1]),
        (5, None, [2, 2]),
    ],
)
def test_split_batches_allow_unequal_blocks(ranks: int, size: int | None, sizes: list[int]) -> None:
    assert list(map(len, Blocks.of(ranks, size, split_batches=True))) == sizes


def test_every_rank_but_the_first_is_in_one_block() -> None:
    for ranks, size in list_sizes(33):
        blocks = Blocks.of(ranks, size, split_batches=True)
        assert [rank for block in blocks for rank in block] == list(range(1, ranks))
        assert max(map(len, blocks)) == blocks.size
        assert blocks.block(0) == 0
        for number, block in enumerate(blocks, 1):
            assert blocks.head(number) == block[0]
            assert {blocks.block(rank) for rank in block} == {number}
            assert ranks % size or block[0] // size == block[-1] // size, "it straddles hosts of that size"


@pytest.mark.parametrize(
    ("ranks", "options", "ending"),
    [
        (8, {"block_size": 4}, "give --block-size 1 or 7, or give --split-batches, with which blocks may be unequal"),
        (7, {"block_size": 8}, "start 9 or 17 (every 8 more will do), or give --block-size 1, 2, 3 or 6"),
        (2, {"block_size": 3}, "or give --block-size 1"),
        (4, {"block_size": 5, "split_batches": True}, "there are only 4 ranks: give at most 4, or start more"),
        (4, {"n_processes": 2}, "--n-processes 2 does not fit a block of 1 rank: give --block-size 3"),
        (5, {"n_processes": 2}, "a block of 2 ranks: give --block-size 3, and start 4 or 7 ranks"),
        (8, {"n_servers": 2}, "--n-servers 2 does not fit a block of 1 rank: give --block-size 7"),
        (6, {"n_masters": 3, "block_size": 1}, "--n-masters 3 does not fit a block of 1 rank: give --block-size 5"),
        (
            4,
            {"split_batches": True, "batch_shares": [2, 1], "block_size": 2},
            "2 shares, and a block of 1 rank has 1 worker: give --block-size 2, and start 3 or 5 ranks",
        ),
        (4, {"synchronous": True, "backup_workers": 1}, "start more ranks): give --block-size 3"),
        (7, {"mode": "dsgt", "graph": "wheel", "block_size": 3}, "or choose cycle): give --block-size 1"),
    ],
)
def test_a_refusal_names_a_size_that_works(ranks: int, options: dict[str, Any], ending: str) -> None:
    with pytest.raises(OptionsError) as refused:
        plan_search(ranks, **options)
    assert str(refused.value).endswith(ending)


def test_a_searched_option_of_the_mode_that_does_not_help_is_refused() -> None:
    with pytest.raises(OptionsError, match=r"start more ranks\): give --block-size 3$"):
        plan_search(4, {"sync_every": [1, 2]}, synchronous=True, backup_workers=1)


def test_a_fault_that_no_size_mends_names_none() -> None:
    with pytest.raises(OptionsError, match=r"^--post-local-from 5 has no effect .* or drop it$"):
        plan_search(5, mode="local", sync_every=2, post_local_from=5, epochs=2)


def test_a_searched_option_of_the_mode_is_left_to_the_trials() -> None:
    assert plan_search(4, {"backup_workers": [0, 1]}, synchronous=True).trials == 2


@pytest.mark.parametrize(
    ("ranks", "options", "line", "warns"),
    [
        (7, {}, "a dispatcher and 3 blocks of 2 ranks, 10 trials; 3 of 7 ranks compute gradients", True),
        (7, {"block_size": None, "mode": "allreduce"}, "; 3 of 7 ranks compute gradients", True),
        (7, {"block_size": 2}, "; 3 of 7 ranks compute gradients", False),
        (7, {"block_size": 3}, "; 4 of 7 ranks compute gradients", False),
        (7, {"split_batches": True}, "; 6 of 7 ranks compute gradients", False),
        (7, {"mode": "local", "master_trains": True}, "; 6 of 7 ranks compute gradients", False),
        (7, {"block_size": 6, "n_fold": 3}, "; 3 of 7 ranks compute gradients", False),
        (6, {"block_size": 5, "n_masters": 3}, "; 2 of 6 ranks compute gradients", False),
        (8, {}, "a dispatcher and 7 blocks of 1 rank, 10 trials; 7 of 8 ranks compute gradients", False),
        (2, {"trials": 1}, "a dispatcher and 1 block of 1 rank, 1 trial; 1 of 2 ranks computes gradients", False),
        (
            8,
            {"block_size": 4, "split_batches": True},
            "a dispatcher, 1 block of 3 ranks and 1 block of 4 ranks, 10 trials; 7 of 8 ranks compute gradients",
            False,
        ),
        (
            8,
            {"trials": 3},
            "; 3 of 8 ranks compute gradients; there are fewer trials than blocks, which leaves 4 idle",
            False,
        ),
    ],
)
def test_the_first_line_counts_the_workers(
    ranks: int, options: dict[str, Any], line: str, warns: bool, caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level("INFO", "nnlo"), warnings_of_nnlo() as warnings:
        plan_search(ranks, **options).create_search(lambda: 0.0)
    assert caplog.messages[0].endswith(line)
    assert ["--block-size 1" in text and "--split-batches" in text for text in warnings] == [True] * warns


@pytest.mark.parametrize("options", [{"mode": "easgd"}, {"hogwild": True}, {"space": {"mode": ["sgd", "easgd"]}}])
def test_split_batches_are_not_advised_where_they_would_be_refused(options: dict[str, Any]) -> None:
    with warnings_of_nnlo() as warnings:
        plan_search(7, **options).create_search(lambda: 0.0)
    [warning] = warnings
    assert warning.endswith("give --block-size 1 to train a trial on each rank")


def test_the_plot_gets_the_ranks_that_train(tmp_path: Path) -> None:
    plan = plan_search(7, block_size=3, checkpoint=tmp_path)
    plan.create_search(lambda: 0.0)[0].close()
    assert plan.files.training_ranks == (4, 7)


@pytest.mark.parametrize("master_gpu", [False, True])
@pytest.mark.parametrize("folds", [1, 2, 3])
@pytest.mark.parametrize("splits", [True, False])
def test_no_two_workers_share_a_gpu_if_each_host_has_one_for_each(splits: bool, folds: int, master_gpu: bool) -> None:
    roles = BlockRoles.of({"split_batches": splits}, folds)
    for ranks, size in list_sizes(13):
        if not splits and (ranks - 1) % size:
            continue
        blocks = Blocks.of(ranks, size, splits)
        workers = roles.list_workers(blocks)
        hosts = [str(rank // 5) for rank in range(ranks)]
        busy = [hosts[rank] for rank in workers]
        visible = [VisibleDevices(host, "", max(1, busy.count(host))) for host in hosts]
        devices = choose_devices(DeviceArguments(master_gpu=master_gpu), visible, workers, roles.list_masters(blocks))
        assert len({(hosts[rank], devices[rank]) for rank in workers}) == len(workers), (ranks, size)


def test_the_check_of_a_mode_gets_its_arguments_by_position(monkeypatch: pytest.MonkeyPatch) -> None:
    calls = []
    monkeypatch.setattr(Downpour, "check", lambda self, n_workers, n_epochs: calls.append((n_workers, n_epochs)))
    plan_search(7, block_size=3, epochs=5, mode="downpour")
    assert calls == [(2, 5)]
