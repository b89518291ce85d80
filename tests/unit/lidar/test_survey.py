"""Plans, scans, paths and the robots' drive, against figures that can be worked out by hand."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np
import pytest
import torch
from matplotlib.image import imsave
from scipy import ndimage
from scipy.interpolate import RectBivariateSpline

from nnlo.errors import DataError, OptionsError
from nnlo.lidar import FloorPlan, Lidar, LidarOptions, Navigator, Survey, spline_path
from nnlo.model import load_model

ORIGIN = np.zeros((1, 2))


def wall_on_the_right() -> FloorPlan:
    pixels = np.zeros((101, 101))
    pixels[:, 80:] = 1
    return FloorPlan(pixels)


def beams(**options: Any) -> Any:
    """The rows (x, y, density) of a scan at the origin: towards -x, -y, +x and +y."""
    lidar = Lidar(beams=4, beam_length=0.4, beam_samples=5, round_density=False, **options)
    return torch.cat(lidar.scan(wall_on_the_right(), ORIGIN).tensors, 1).numpy()


def test_a_beam_ends_at_the_first_wall() -> None:
    left, up, right, _ = beams().reshape(4, 5, 3)
    assert left[:, 0] == pytest.approx(-10.1 * np.arange(5)) and up[:, 1] == pytest.approx(left[:, 0])
    assert right[:, 0] == pytest.approx(7.5235 * np.arange(5), abs=2e-3)
    assert right[:, 2] == pytest.approx([0, 0, 0, 0, 0.831], abs=1e-3) and left[:, 2].max() < 1e-6
    edge = 29.5 * 1.01
    assert 0 <= beams(fine_probes=9).reshape(4, 5, 3)[2, -1, 0] - edge <= 40.4 / (49 * 8)
    crowded = beams(spacing_power=0.5).reshape(4, 5, 3)
    assert crowded[2, 1, 0] == pytest.approx(right[-1, 0] / 2) and (crowded[0] == left).all()


def test_a_clipped_beam_keeps_its_spacing() -> None:
    rows = beams(clipped=True)
    assert len(rows) == 19 and rows[10:14, 0] == pytest.approx(10.1 * np.arange(4)) and rows[13, 2] > 0.5


def test_no_scan_within_a_wall() -> None:
    with pytest.raises(DataError, match=r"\(40.0, 0.0\) is within a wall"):
        Lidar().scan(wall_on_the_right(), np.array([[0.0, 0.0], [40.0, 0.0]]))


def test_the_density_is_a_bicubic_spline_of_the_picture(tmp_path: Path) -> None:
    rng = np.random.default_rng(0)
    pixels = rng.integers(0, 2, (40, 60))
    imsave(tmp_path / "plan.png", pixels, cmap="gray")
    spline = RectBivariateSpline(np.linspace(-30, 30, 60), np.linspace(-20, 20, 40), pixels.T)
    points = rng.uniform(-8, 8, (50, 2))
    assert FloorPlan.read(tmp_path / "plan.png").density(points) == pytest.approx(spline.ev(*points.T), abs=1e-5)
    assert FloorPlan(np.zeros((10, 12)), border=2).pixels.sum() == 10 * 12 - 6 * 8
    (tmp_path / "text.png").write_text("not a picture")
    with pytest.raises(DataError, match="is not a picture"):
        FloorPlan.read(tmp_path / "text.png")


def test_generated_rooms_are_connected_and_follow_the_seed() -> None:
    plans = [FloorPlan.generate(seed=seed).pixels for seed in (*range(12), 0)]
    assert all(ndimage.label(ndimage.distance_transform_edt(pixels == 0) >= 3)[1] == 1 for pixels in plans)
    assert (plans[0] == plans[-1]).all() and (plans[0] != plans[1]).any()
    with pytest.raises(OptionsError, match="lower rooms"):
        FloorPlan.generate(rooms=200)


def test_planned_paths_are_shortest_and_keep_clear() -> None:
    plan = FloorPlan.generate(64, 48, rooms=4)
    navigator = Navigator(plan, clearance=2)
    ends = np.array([[4, 4], [43, 59]])
    cells = plan.cells_of(navigator.path(plan.points_of(ends[[0, 0, 1]]))).round().astype(int)
    is_open = ndimage.distance_transform_edt(plan.pixels == 0) >= 2
    grid = nx.grid_2d_graph(48, 64).subgraph(map(tuple, np.argwhere(is_open)))
    assert len(cells) - 1 == nx.shortest_path_length(grid, (4, 4), (43, 59))
    assert is_open[tuple(cells.T)].all() and (np.abs(np.diff(cells, axis=0)).sum(1) == 1).all()
    pixels = np.zeros((20, 20))
    pixels[:, 10] = 1
    with pytest.raises(DataError, match="no path leads from waypoint 1"):
        Navigator(FloorPlan(pixels), 1).path(np.array([[-5.0, 0.0], [5.0, 0.0]]))


def test_a_spline_is_cubic_in_the_index() -> None:
    def curve(t: Any) -> Any:
        return np.stack([t**3, 2 * t], -1)

    assert spline_path(curve(np.arange(5.0)), 9) == pytest.approx(curve(np.arange(9) / 2))


def test_files_of_waypoints(tmp_path: Path) -> None:
    np.save(tmp_path / "a.npy", [[-0.8, -0.8], [0.8, 0.8], [-0.8, -0.8]])
    with pytest.raises(DataError, match=r"a\.npy: the scan .* route: astar"):
        Survey(LidarOptions(waypoints=tmp_path, validation_scans=1))
    (scans,) = Survey(LidarOptions(waypoints=tmp_path, route="astar", scans=5, validation_scans=1)).robots
    assert scans.places[[0, -1]] == pytest.approx(np.array([[-64, -48]] * 2), abs=2) and len(scans) == 5 * 200
    np.save(tmp_path / "a.npy", [[3, 4], [5, 6]])
    with pytest.raises(DataError, match="holds no waypoints"):
        Survey(LidarOptions(waypoints=tmp_path, validation_scans=1))


def test_the_density_network() -> None:
    torch.manual_seed(0)
    same = load_model("density").get_model(scale=0.005, spread=10)
    torch.manual_seed(0)
    model = load_model("density").get_model(scale=0.05)
    weight, bias, *others = model.parameters()
    assert sum(parameter.numel() for parameter in model.parameters()) == 25_601
    assert 0.14 < weight.abs().max() <= (6 / 256) ** 0.5
    points = 100 * torch.randn(3, 2)
    values = torch.sin(0.05 * (points @ weight.T + bias))
    for matrix, offset in zip(others[::2], others[1::2], strict=True):
        values = values.relu() @ matrix.T + offset
    torch.testing.assert_close(model(points), values)
    torch.testing.assert_close(same(points), values)
    with pytest.raises(OptionsError, match="give widths from 2 to 1"):
        load_model("density").get_model(shape=[3, 4, 1])
