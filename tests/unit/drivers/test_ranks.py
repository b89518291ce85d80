"""The flags of what ranks are: read, and checked before anything runs."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path

import pytest

from nnlo.comm.virtual import VirtualWorld
from nnlo.drivers import TrainingDriver
from nnlo.manager.devices import VisibleDevices
from tests.support.driving import COMMON, prepare_folder, refusal, run_driver

Said = Callable[..., str]


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    prepare_folder(tmp_path, monkeypatch)


@pytest.fixture
def ranks(monkeypatch: pytest.MonkeyPatch) -> Callable[[int], None]:
    """Has the driver find so many ranks."""
    return lambda size: monkeypatch.setattr(TrainingDriver, "world_comm", lambda: VirtualWorld(size))


@pytest.fixture
def refused(capsys: pytest.CaptureFixture[str]) -> Said:
    return refusal(capsys)


@pytest.mark.parametrize(
    ("size", "flags", "workers"),
    [
        (5, "--n-processes 2", {"1", "3"}),
        (5, "--n-masters 3", {"2", "4"}),
        (7, "--n_masters 3 --n_processes 2", {"2", "5"}),
        (3, "", {"1", "2"}),
    ],
)
def test_ranks_are_what_the_flags_say(size: int, flags: str, workers: set[str], ranks: Callable[[int], None]) -> None:
    ranks(size)
    history = run_driver("--epochs", "1", *flags.split())
    assert set(history["epochs"][0]["ranks"]) == workers
    given = dict(zip(flags.replace("_", "-").split()[::2], flags.split()[1::2], strict=True))
    assert history["arguments"]["n_masters"] == int(given.get("--n-masters", 1))
    assert history["arguments"]["n_processes"] == int(given.get("--n-processes", 1))


@pytest.mark.parametrize(
    ("size", "flags", "said"),
    [
        (6, "--n-processes 2", "6 ranks do not divide into a master and workers of 2 ranks each: start 5 or 7"),
        (6, "--n-masters 3", "6 ranks do not divide into a head and 2 masters with equal numbers of workers: start 5"),
        (4, "--n-masters 0", "--n-masters must be at least 1, not 0"),
        (4, "--n-processes 0", "--n-processes must be at least 1, not 0"),
        (4, "--n-processes two", "--n-processes must be a whole number, not 'two'"),
        (5, "--n-processes 2 --team-backend smoke", "--team-backend: unknown value 'smoke': choose one of mpi"),
        (5, "--n-processes 2 --team-backend gloo", "--team-backend gloo is for ranks in processes of their own"),
        (5, "--team-backend nccl", "--team-backend nccl has no effect with --n-processes 1: drop it"),
        (5, "--n-masters 3 --mode allreduce", "--n-masters 3: the workers of --mode allreduce exchange"),
    ],
)  # fmt: skip
def test_what_cannot_work_is_refused(
    size: int, flags: str, said: str, ranks: Callable[[int], None], refused: Said
) -> None:
    ranks(size)
    assert said in refused(*flags.split())


def test_one_process_has_no_teams(refused: Said) -> None:
    assert "needs 3 or more ranks, but this is one process: start mpirun -np 3" in refused("--n-processes", "2")


# What is to be computed on what.


@pytest.mark.parametrize(
    ("gpus", "flags", "said"),
    [
        (0, "--device cuda", "--device cuda: rank 0 on here sees no GPU: start the job where there are GPUs"),
        (2, "--device cuda:2", "--device cuda:2: 2 GPUs are visible on here: give cuda:0 to cuda:1"),
        (2, "--max-gpus 3", "--max-gpus 3: 2 GPUs are visible on here: give at most 2"),
        (2, "--device cpu --master-gpu", "--master-gpu has no effect with --device cpu: drop one of them"),
        (2, "--device gpu", "--device: unknown value 'gpu': choose one of auto, cpu, cuda, cuda:N"),
    ],
)
def test_gpus_that_are_not_there_are_refused(
    gpus: int, flags: str, said: str, refused: Said, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(VisibleDevices, "own", classmethod(lambda cls: cls("here", "", gpus)))
    assert refused(*flags.split()).startswith(said)


# A dry run.


@pytest.mark.parametrize(
    ("size", "flags", "lines"),
    [
        (
            4,
            "--mode downpour --val-data val.list",
            [
                r"mlp: 56 parameters, a master and 3 workers; a dry run, nothing was written",
                r"  rank 0      master on .*, cpu, \d+ threads?, .* of memory",
                r"  ranks 1-3   workers on .*, cpu, \d+ threads?, .* of memory each",
                r"  data        60 samples: 6 batches of 10 an epoch, some 2 for each worker",
                r"  validation  20 samples, on rank 0",
                r"  protocol    parameter server, asynchronous, workers send updates and get the weights, through .*",
                r"  arena       384 bytes: .*",
                r"  exchange    a worker sends 384 bytes and gets 384, after every batch",
                r"  memory      .*",
            ],
        ),
        (4, "", [r"  data +60 samples: batches of 10, each in 3 parts", r"  protocol +collective, lockstep, .*"]),
        (5, "--n-masters 3", [r".*rank 3 +aggregator on .*", r".*gets 384.*"]),
        (3, "--mode allreduce", [r"  exchange +a worker sends 224 bytes and gets 224, after every batch"]),
        (4, "--mode dsgd --graph cycle --sync-every 2", [r".* sends 448 bytes and gets 448, after every 2 batches"]),
        (3, "--mode downpour --compress fp16", [r".* sends 256 bytes and gets 384, .*"]),
    ],
)
def test_a_dry_run_reports_what_a_training_takes(
    size: int, flags: str, lines: list[str], ranks: Callable[[int], None], capsys: pytest.CaptureFixture[str]
) -> None:
    """56 parameters take 224 bytes; the header, two sums and what rounds parts up to 64 bytes come to 128 more."""
    ranks(size)
    before = sorted(Path().iterdir())
    with pytest.raises(SystemExit, match="0"):
        TrainingDriver.main([*COMMON, "--dry-run", "--checkpoint", "cp", *flags.split()])
    told = capsys.readouterr().out.splitlines()
    assert [line for line in lines if not any(re.fullmatch(line, one) for one in told)] == [], "\n".join(told)
    assert sorted(Path().iterdir()) == before
