"""Files of nn_distributed_training with their data, their sweeps, and the results in their layout."""

from __future__ import annotations

import hashlib
import math
import os
import re
from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np
import pytest
import torch
import yaml
from matplotlib.image import imsave

from nnlo.data.prepare import mnist
from nnlo.drivers import ExperimentDriver
from nnlo.errors import OptionsError
from nnlo.experiments.planner import disk_graph, fiedler_value
from nnlo.model import load_model
from tests.support.dinno_files import experimenter, published
from tests.support.experiments import drive

PUBLIC = Path(os.environ.get("NNLO_TEST_DINNO") or Path(__file__).parents[3] / "../shared/data/nn_distributed_training")
NAMES = ("dense_v2", "mnist_PAPER", "mnist_anim", "mnist_scaling", "online_dense_PAPER", "online_dense_anim")
#: What makes a file quick, wherever it has such a key.
CUT_DOWN = {
    "outer_iterations": 5, "evaluate_frequency": 2, "train_batch_size": 16, "num_nodes": 3, "epochs": 1, "min_N": 3,
    "max_N": 4, "num_trials": 2, "num_beams": 4, "beam_samps": 3, "spline_res": 3, "num_scans_in_window": 4,
    "num_validation_scans": 5, "border_width": 2, "verbose_evals": False,
}  # fmt: skip
IMAGES = np.random.default_rng(0).integers(0, 256, (60, 28, 28), dtype=np.uint8)
LABELS = (np.arange(60) % 10).astype(np.uint8)


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The folder to run in, beside small data where the public files expect theirs."""
    (raw := tmp_path / "data" / "MNIST" / "raw").mkdir(parents=True)
    for name in mnist.SHA256:
        array = IMAGES if "images" in name else LABELS
        content = bytes([0, 0, 8, array.ndim]) + np.array(array.shape, ">u4").tobytes() + array.tobytes()
        (raw / name).write_bytes(content)
        monkeypatch.setitem(mnist.SHA256, name, hashlib.sha256(content).hexdigest())
    (paths := tmp_path / "floorplans" / "32_data" / "tight_paths").mkdir(parents=True)
    imsave(paths.parent / "floor_img.png", np.zeros((32, 40)), cmap="gray", vmin=0, vmax=1)
    for robot in range(3):
        np.save(paths / f"{robot}.npy", (0.3 + 0.2 * robot) * np.array([[1, 0], [0, 1], [-1, 0], [0, -1], [1, 0]]))
    monkeypatch.setenv("NNLO_DATA", str(tmp_path / "cache"))
    (tmp_path / "experiments").mkdir()
    monkeypatch.chdir(tmp_path / "experiments")
    return tmp_path / "experiments"


def cut_down(content: Any) -> Any:
    if not isinstance(content, dict):
        return content
    return {key: CUT_DOWN.get(key, cut_down(value)) for key, value in content.items()}


def run(home: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, content: Any) -> Path:
    """Run an experiment without its pictures; returns its folder."""
    monkeypatch.setattr("nnlo.reporting.plots.style.has_matplotlib", lambda: False)
    (home / "theirs.yaml").write_text(yaml.safe_dump(content))
    code, _, err = drive(ExperimentDriver, capsys, "theirs.yaml", "--virtual", "--processes", "1")
    assert code == 0, err
    (folder,) = Path(content["experiment"]["output_metadir"]).iterdir()
    assert re.fullmatch(rf"\d{{4}}-\d\d-\d\d_\d\d-\d\d_{content['experiment']['name']}", folder.name)
    return folder


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.skipif(not PUBLIC.is_dir(), reason="needs the files of nn_distributed_training")
@pytest.mark.parametrize("name", NAMES)
def test_the_public_files(
    home: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    content = cut_down(yaml.safe_load((PUBLIC / f"dist_{name}.yaml").read_text()))
    folder = run(home, capsys, monkeypatch, content)
    problems = {problem["problem_name"]: problem for problem in content.get("problem_configs", {}).values()}
    for stem, problem in (problems or dict.fromkeys("01", content.get("problem"))).items():
        results = torch.load(folder / f"{stem}_results.pt", weights_only=True)
        lengths = dict.fromkeys(problem["metrics"], 4)  # before the rounds 0, 2 and 4, and at the end
        if problem["metrics_config"].get("mesh_only_at_end"):
            lengths["mesh_grid_density"] = 1
        assert {metric: len(results[metric]) for metric in lengths} == lengths
        assert (folder / f"{stem}_models.pt").exists() == problem.get("save_models", False)
        if "mesh_grid_density" in lengths:
            assert results["mesh_grid_density"][-1].shape == (3, 20, 1) and results["mesh_inputs"].shape == (20, 2)
            assert results["validation_loss"][0].tolist() == pytest.approx([math.log(2)] * 3, abs=0.1)
    if name == "online_dense_PAPER":
        solo = torch.load(folder / "solo_results.pt", weights_only=True)
        assert list(solo) == [0, 1, 2] and solo[2].keys() == {"validation_loss", "mesh_grid_density", "mesh_grid"}


@pytest.mark.slow
def test_the_results_are_those_of_the_saved_models(
    home: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    content = cut_down(published(data_dir="../data"))
    content["experiment"]["individual_training"]["train_solo"] = True
    problem = content["problem_configs"]["problem1"]
    problem |= {"save_models": True, "val_batch_size": 20}
    problem["metrics"] = [*problem["metrics"], "validation_as_vector", "train_loss_moving_average"]
    folder = run(home, capsys, monkeypatch, {**content, "problem_configs": {"one": problem}})
    results = torch.load(folder / "dinno_results.pt", weights_only=True)
    model = load_model("conv1").get_model(normalize=True)
    labels = torch.from_numpy(LABELS).long()
    units = []
    for node, state in torch.load(folder / "dinno_models.pt", weights_only=True).items():
        model.load_state_dict(state)
        logits = model(torch.from_numpy(IMAGES)[..., None] / 255).detach()
        batches = zip(logits.split(20), labels.split(20), strict=True)
        loss = sum(float(torch.nn.functional.cross_entropy(*batch)) for batch in batches) / 60
        assert float(results["validation_loss"][-1][node]) == pytest.approx(loss, rel=1e-4)
        correct = results["validation_as_vector"][-1][node]
        assert torch.equal(correct[:, 0], logits.argmax(1) == labels)
        assert float(results["top1_accuracy"][-1][node]) == pytest.approx(float(correct.float().mean()))
        vector = torch.cat([tensor.flatten() for tensor in state.values()])
        units.append(vector / vector.norm())
    distances = torch.tensor([[float((unit - other).norm()) for other in units] for unit in units])
    torch.testing.assert_close(results["consensus_error"][-1][0], distances)
    assert distances.shape == (3, 3) and distances[0, 1] > 0 and not results["consensus_error"][0][0].any()
    assert results["forward_pass_count"] == [0, 48, 96, 120]  # 24 samples in two batches
    assert [epochs[0] for epochs in results["current_epoch"]] == [0, 2, 4, 5]
    averages = torch.stack(results["train_loss_moving_average"])
    assert not averages[0].any() and (averages[1] < 2.6).all() and (averages[-1] < averages[1]).all()
    solo = torch.load(folder / "solo_results.pt", weights_only=True)
    assert solo[2].keys() == {"validation_loss", "validation_accuracy"}


def test_absent_data_are_not_replaced(home: Path) -> None:
    with pytest.raises(OptionsError, match="data_dir: MNIST is not in elsewhere: put its four files there"):
        experimenter(home, published(data_dir="elsewhere"))
    data = {"data_dir": "elsewhere", "waypoint_subdir": "paths"}
    with pytest.raises(OptionsError, match=r"floor_img\.png is not there: .* write 'data_dir: generated'"):
        experimenter(home, {**published(), "experiment": {"data": data}})
    assert experimenter(home, published(data_dir="../data/MNIST/raw")).runs[0].options["data"] == "mnist"
    labels = home.parent / "data/MNIST/raw/t10k-labels-idx1-ubyte"
    labels.write_bytes(labels.read_bytes()[:-1] + b"\0")
    with pytest.raises(OptionsError, match="not MNIST's"):
        experimenter(home, published(data_dir="../data"))


def test_fiedler_values() -> None:
    assert fiedler_value(nx.to_numpy_array(nx.complete_graph(7))) == pytest.approx(7)
    assert fiedler_value(nx.to_numpy_array(nx.cycle_graph(7))) == pytest.approx(2 - 2 * math.cos(2 * math.pi / 7))
    links = disk_graph(20, 0.5, 0)
    assert np.linalg.eigvalsh(np.diag(links.sum(1)) - links)[1] == pytest.approx(0.5, abs=0.01)
    with pytest.raises(OptionsError, match="no graph of 3 nodes with the value 4"):
        disk_graph(3, 4.0, 0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("const", "trials"), [("fiedler", [(4, 1.0), (6, 1.0), (9, 1.0)]), ("num_nodes", [(12, 0.5), (12, 1.0), (12, 1.5)])]
)
def test_sweeps(tmp_path: Path, const: str, trials: Any) -> None:
    scaling = {"min_N": 4, "max_N": 9, "target_fied": 1, "min_fied": 0.5, "max_fied": 1.5, "num_nodes": 12}
    experiment = {"scaling": {**scaling, "const": const, "num_trials": 3}}
    planner = experimenter(tmp_path, {"experiment": experiment, "problem": published()["problem_configs"]["problem1"]})
    assert [(run.workers, run.settings.fiedler) for run in planner.runs] == trials
    assert [mixing.nodes for mixing in planner.graphs.values()] == [nodes for nodes, _ in trials]
