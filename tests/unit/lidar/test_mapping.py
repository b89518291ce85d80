"""`lidar:` in an experiment: what each robot learns from, where it is, and whom it reaches."""

from __future__ import annotations

import io
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from nnlo.comm.virtual.world import VirtualWorld
from nnlo.drivers import ExperimentDriver
from nnlo.errors import OptionsError
from nnlo.experiments.runner import train_run
from nnlo.lidar import Drive
from nnlo.manager.data_setup.training import plan_training_data
from nnlo.training.plan.job_plan import JobPlan
from tests.support.experiments import drive
from tests.support.lidar import SMALL, planner_of


def test_a_robot_learns_window_by_window_and_stands_at_its_end(tmp_path: Path) -> None:
    planner = planner_of(tmp_path, "- {name: a, mode: dinno, primal_steps: 2}")
    survey = planner.survey
    manager = planner.build_manager(planner.runs[0], VirtualWorld(4))
    manager.close()
    plans: dict[int, Any] = {}

    async def plan(transport: Any, job: Any) -> None:
        plans[transport.rank] = await plan_training_data(transport, job)

    job = JobPlan.of(manager.job).add(train_files=[], val_files=[])
    VirtualWorld(4).run(partial(plan, job=job))
    for robot, scans in enumerate(survey.robots):
        loader = plans[robot + 1].make_loader(torch.float32)
        laps = [torch.cat([batch.x for batch in loader.iter_batches(lap)]).tolist() for lap in range(2)]
        assert laps[0] != laps[1] and len(laps[0]) == 80
        for window in (slice(0, 32), slice(32, 64), slice(64, 80)):
            assert sorted(laps[0][window]) == sorted(laps[1][window]) == sorted(scans.tensors[0][window].tolist())
    moves = Drive(survey, job)
    for round_number, scan in enumerate([3, 3, 7, 7, 9, 3]):
        assert (moves.positions(round_number) == [scans.places[scan] for scans in survey.robots]).all()
    distance = float(np.sqrt(np.square(np.subtract(*moves.positions(0)[:2])).sum()))
    assert moves.links(distance, 0)[0, 1] and not moves.links(distance * 0.999, 0)[0, 1]


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize("mode", ["dinno", "dsgd", "dsgt", "choco", "prox-pda", "next"])
def test_the_range_gives_graphs_from_none_to_complete(tmp_path: Path, mode: str) -> None:
    common = f"mode: {mode}, results: {{save_models: true, metrics: [current_graph]}}, validate_every: 1"
    graphs = ("graph: complete", "radio_range: 1000", "radio_range: 24")
    planner = planner_of(tmp_path, "".join(f"- {{name: '{graph}', {graph}, {common}}}\n" for graph in graphs))
    files = [train_run(planner, run)[0].files for run in planner.runs]
    complete, unlimited, limited = (torch.load(io.BytesIO(own["{}_models.pt"]), weights_only=True) for own in files)
    torch.testing.assert_close(complete, unlimited, rtol=0, atol=0)
    assert not torch.equal(limited[0]["2.bias"], complete[0]["2.bias"]) and limited[0]["2.bias"].isfinite().all()
    links = torch.stack(torch.load(io.BytesIO(files[2]["{}_results.pt"]), weights_only=True)["current_graph"])
    assert len(links) == 7 and (links != links[0]).any() and (links.sum(2) == 0).any()


@pytest.mark.parametrize(
    ("runs", "complaint"),
    [
        ("- {name: a, mode: dsgd, workers: 2}", "2 workers are not the 3 robots"),
        ("- {name: a, mode: dsgd, radio_range: 9, graph: star}", "graph and radio_range each choose the graph"),
        ("- {name: a, mode: allreduce, radio_range: 9}", "radio_range is read by no run"),
        ("- {name: a, mode: dsgd, radio_range: -1}", "radio_range must be at least 0"),
        ("- {name: a, data: digits}", "line 9: data does not apply to lidar"),
        ("- {name: a, mode: dsgd, results: {metrics: [validation_as_vector]}}", "have no validation_as_vector"),
    ],
)
def test_refusals(tmp_path: Path, runs: str, complaint: str) -> None:
    with pytest.raises(OptionsError, match=complaint):
        planner_of(tmp_path, runs)


def test_what_is_missing(tmp_path: Path) -> None:
    with pytest.raises(OptionsError, match="drop plan for a generated plan"):
        planner_of(tmp_path, "- {name: a}", SMALL.replace("robots: 3", "plan: absent.png"))
    with pytest.raises(OptionsError, match="radio_range applies only to lidar's robots"):
        planner_of(tmp_path, "- {name: a, mode: dsgd, workers: 2, radio_range: 3}", "runs:\n")


@pytest.mark.slow
def test_pictures_and_running_again(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    text = SMALL.replace("rounds: 6", "rounds: 6\n  solo: true\n  show: [val_loss]\n  radio_range: 24")
    (path := tmp_path / "small.yaml").write_text(text + "- {name: a, mode: dinno}")
    words = ("--virtual", "--processes", "1", "--folder", str(tmp_path / "out"))
    code, _, err = drive(ExperimentDriver, capsys, path, *words)
    assert (code, err) == (0, "")
    (folder,) = (tmp_path / "out").iterdir()
    pictures = {"lidar_plan.png", "lidar_maps.png", "lidar_loss.png", "lidar_a.gif"}
    assert {path.name for path in folder.glob("figures/lidar*")} == pictures
    code, out, _ = drive(ExperimentDriver, capsys, folder / "experiment.yaml", *words)
    assert code == 0 and "3 runs, 3 of them complete" in out and all(name in out for name in pictures)
