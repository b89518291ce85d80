"""The fork protection that the doctor names, on hosts whose /sys is made up."""

import os

import pytest

from nnlo.doctor import software

OLD = "4.18.0-513.el8.x86_64"
NEW = "5.14.21-150500"


@pytest.mark.parametrize(
    ("adapters", "kernel", "variables", "status", "named"),
    [
        ({}, OLD, {}, "ok", []),
        ({"cxi/cxi0": "cxi_ss1"}, NEW, {}, "warn", ["CXI_FORK_SAFE=1", "CXI_FORK_SAFE_HP=1"]),
        ({"cxi/cxi0": "cxi_ss1"}, NEW, {"CXI_FORK_SAFE": "1"}, "warn", ["CXI_FORK_SAFE_HP=1"]),
        ({"infiniband/a": "mlx5_core", "infiniband/b": "mlx5_core"}, OLD, {}, "warn", ["RDMAV_FORK_SAFE=1"]),
        ({"infiniband/mlx5_0": "mlx5_core"}, NEW, {}, "ok", ["RDMAV_FORK_SAFE=1"]),
        ({"infiniband/mlx5_0": "mlx5_core"}, OLD, {"IBV_FORK_SAFE": "1"}, "ok", []),
        ({"infiniband/rdmap0s6": "efa"}, "5.4.0", {"FI_EFA_FORK_SAFE": "0"}, "warn", ["FI_EFA_FORK_SAFE=1"]),
        ({"infiniband/rdmap0s6": "efa"}, OLD, {"FI_EFA_FORK_SAFE": "1"}, "ok", []),
        ({"infiniband/rdmap0s6": "efa"}, OLD, {"RDMAV_FORK_SAFE": "1"}, "ok", []),
    ],
)
def test_the_missing_variables_are_named(adapters, kernel, variables, status, named, tmp_path, monkeypatch):
    for adapter, driver in adapters.items():
        device = tmp_path / adapter / "device"
        device.mkdir(parents=True)
        (device / "driver").symlink_to(tmp_path / "drivers" / driver)
    monkeypatch.setattr("nnlo.runtime.mpi_library.DEVICE_CLASSES", tmp_path)
    monkeypatch.setattr(software.platform, "release", lambda: kernel)
    monkeypatch.setattr(os, "environ", dict(variables))
    verdict = software.check_forks()
    assert verdict.status == status
    assert [word for word in f"{verdict.found} {verdict.fix}".split() if "=" in word] == named


@pytest.mark.parametrize(
    ("level", "fabrics", "status"), [("funneled", ["EFA"], "ok"), ("serialized", [], "warn"), ("multiple", [], "ok")]
)
def test_a_level_without_the_thread_names_the_variable(level, fabrics, status, monkeypatch):
    monkeypatch.setattr(software, "find_fabrics", lambda: fabrics)
    verdict = software.check_thread_level(level)
    assert verdict.status == status
    assert ("MPI4PY_RC_THREAD_LEVEL=multiple" in f"{verdict.found} {verdict.fix}") == (level != "multiple")
