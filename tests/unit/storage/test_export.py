"""The trained model as ONNX, TorchScript and torch.export: loaded back, it computes what the module does."""

from __future__ import annotations

import os
import sys
import zipfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn

from nnlo import Algo, Data, MPIManager
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import DataError, OptionsError
from nnlo.reporting.files import OutputFiles, OutputSelection
from nnlo.storage.io.atomic import remove_stale_files
from nnlo.storage.io.example_call import ExampleCall
from nnlo.storage.io.export import FORMATS, ModelExporter, resolve_export_formats
from nnlo.tensors.flat import FlatModel, Layout
from tests.support.disks import small_files
from tests.support.jobs import Batches, Built, Rows, cut, labelled
from tests.support.torchscript import EXPORT_ENDING, EXPORT_FORMAT, load_exported, needs_torchscript

torch.set_num_threads(1)

X, Y = labelled(30)


class Normed(nn.Module):
    """Dropout and BatchNorm, which differ between training and use, and two inputs."""

    def __init__(self) -> None:
        super().__init__()
        self.first, self.second = nn.Linear(8, 5), nn.Linear(3, 5)
        self.norm, self.dropout, self.last = nn.BatchNorm1d(5), nn.Dropout(0.5), nn.Linear(5, 4)

    def forward(self, x: Tensor, other: Tensor) -> Tensor:
        return self.last(self.dropout(torch.relu(self.norm(self.first(x) + self.second(other)))))


def run_onnx(path: Path, inputs: list[Tensor]) -> Tensor:
    runtime = pytest.importorskip("onnxruntime", reason="onnxruntime is not installed")
    session = runtime.InferenceSession(str(path))
    fed = {one.name: value.numpy() for one, value in zip(session.get_inputs(), inputs, strict=True)}
    return torch.from_numpy(session.run(None, fed)[0])


RUNS: dict[str, Callable[[Path, list[Tensor]], Tensor]] = {
    "onnx": run_onnx,
    "torchscript": lambda path, inputs: torch.jit.load(path)(*inputs),
    "torch-export": lambda path, inputs: torch.export.load(path).module()(*inputs),
}


@pytest.fixture(params=["onnx", "torch-export", pytest.param("torchscript", marks=needs_torchscript)])
def name(request: pytest.FixtureRequest) -> str:
    for package in FORMATS[request.param].packages:
        pytest.importorskip(package, reason=f"{package} is not installed")
    return request.param


def exports(name: str, folder: Path, *inputs: Tensor) -> ModelExporter:
    paths = OutputFiles(folder, "m", "t", wanted=OutputSelection(exports=(name,))).exports
    return ModelExporter(paths, ExampleCall.of_rows(inputs))


def logged(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.name == "nnlo"]


def batch(samples: int) -> list[Tensor]:
    torch.manual_seed(samples)
    return [torch.randn(samples, 8), torch.randn(samples, 3)]


def in_an_arena(module: nn.Module) -> nn.Module:
    """The module as training leaves it: parts of larger tensors, 400 kB here."""
    layout = Layout.of(module)
    arena = torch.zeros(100_000)
    buffers = sum(slot.size for slot in layout.buffers)
    FlatModel(module, layout, arena[100 : 100 + layout.numel], arena[5000 : 5000 + buffers])
    return module


def test_every_format_is_tested() -> None:
    assert set(FORMATS) == set(RUNS)


@pytest.mark.slow
def test_what_is_loaded_computes_the_same_for_any_number_of_samples(
    name: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "nnlo")
    torch.manual_seed(1)
    module = in_an_arena(Normed()).train()
    module.norm.running_mean.fill_(0.25)
    places, inputs = [value.data_ptr() for value in module.state_dict().values()], batch(1)
    state = torch.get_rng_state()
    (path,) = exports(name, tmp_path, *inputs).write(module)
    takes = "x of shape (batch, 8) and type float32, other of shape (batch, 3) and type float32"
    assert logged(caplog) == [f"the export {path.name} takes {takes}"]
    assert os.listdir(tmp_path) == [path.name]
    assert module.training and module.dropout.training
    assert [value.data_ptr() for value in module.state_dict().values()] == places
    assert torch.equal(torch.get_rng_state(), state)
    module.eval()
    for size in (1, 2, 7):
        inputs = batch(size)
        assert torch.allclose(RUNS[name](path, inputs), module(*inputs), atol=1e-6)
    assert path.stat().st_size < 100_000


def test_a_trial_leaves_nothing(tmp_path: Path) -> None:
    exports(EXPORT_FORMAT, tmp_path, *batch(2)).check(Normed())
    assert os.listdir(tmp_path) == []


SAMPLES = torch.randn(40, 8, generator=torch.Generator().manual_seed(0))
OFFSET = SAMPLES[38, :2]


class Remembering(nn.Linear):
    """Holds samples in each way that no result depends on, and reads a few of their elements through views."""

    def __init__(self) -> None:
        super().__init__(8, 2)
        self.shifts = {"nested": [SAMPLES[39, :2]]}
        self.register_buffer("scale", torch.tensor([2.0, 3.0]), persistent=False)
        self.register_buffer("classes", torch.tensor([4, 7]))
        self.register_buffer("last_batch", torch.zeros(0), persistent=False)
        self.register_buffer("last_rows", torch.zeros(3, 8), persistent=False)

    def forward(self, x: Tensor) -> Tensor:
        if self.training:
            self.last_input, self.last_batch = x, x.detach()
        self.last_rows[1] = x[0]
        return super().forward(x) * self.scale[:2] + self.shifts["nested"][0] + OFFSET


@pytest.mark.slow
def test_no_export_holds_a_sample(name: str, tmp_path: Path) -> None:
    module = nn.Sequential(Remembering())
    module(SAMPLES[10:20])
    (path,) = exports(name, tmp_path, SAMPLES[:5]).write(module)
    content = path.read_bytes()
    if zipfile.is_zipfile(path):  # some members are compressed
        with zipfile.ZipFile(path) as archive:
            content += b"".join(map(archive.read, archive.namelist()))
    assert module[0].bias.detach().numpy().tobytes() in content
    assert [number for number, row in enumerate(SAMPLES.numpy()) if row.tobytes() in content] == []
    assert torch.allclose(RUNS[name](path, [SAMPLES[:7]]), module.eval()(SAMPLES[:7]), atol=1e-5)
    if name != "onnx":
        loaded = torch.jit.load(path) if name == "torchscript" else torch.export.load(path).module()
        assert loaded.state_dict()["0.classes"].tolist() == [4, 7]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["onnx"], indirect=True)
def test_large_weights_lie_beside_their_export(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    x = torch.randn(3, 64)
    exporter = exports(name, tmp_path, x)
    large, small = ["m_t_model.onnx", "m_t_model.onnx.data"], ["m_t_model.onnx"]
    monkeypatch.setattr("torch.onnx._internal.exporter._onnx_program._LARGE_MODEL_THRESHOLD", 10_000)
    for width, names in [(64, large), (128, large), (2, small)]:  # each export replaces the one before
        module = nn.Linear(64, width)
        paths = exporter.write(module)
        remove_stale_files(tmp_path, paths)
        assert [path.name for path in paths] == sorted(os.listdir(tmp_path)) == names
        assert torch.allclose(run_onnx(paths[0], [x]), module(x), atol=1e-5)


class Recurrent(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.inner = nn.GRU(8, 5, batch_first=True)

    def forward(self, x: Tensor) -> list[Tensor]:
        return list(self.inner(x))


@pytest.mark.sampled(2)
@pytest.mark.slow
def test_no_warning_that_means_nothing(name: str, tmp_path: Path, recwarn: pytest.WarningsRecorder) -> None:
    exports(name, tmp_path, torch.rand(2, 6, 8)).check(Recurrent())
    assert not [one for one in recwarn if "list at the output" in str(one.message) or "_flat" in str(one.message)]


class Counting(nn.Module):
    """`len` makes a constant of the batch size. Without a layer, other sizes give a wrong result and no error."""

    def __init__(self, has_layer: bool) -> None:
        super().__init__()
        self.layer = nn.Linear(12, 2) if has_layer else nn.Identity()

    def forward(self, ids: Tensor) -> Tensor:
        return self.layer(ids.view(len(ids), -1).float())


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Using len to get tensor shape")
@pytest.mark.parametrize(
    ("name", "has_layer"),
    [("onnx", True), *(pytest.param("torchscript", has, marks=needs_torchscript) for has in (True, False))],
    indirect=["name"],
)
def test_a_fixed_batch_size_is_named_once(
    name: str, has_layer: bool, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "nnlo")
    exporter = exports(name, tmp_path, torch.ones(5, 3, 4, dtype=torch.int64))
    exporter.check(Counting(has_layer))
    [warning] = logged(caplog)
    assert warning.startswith(f"--export {name}: the batch size is fixed, so the export takes only 2 samples")
    (path,) = exporter.write(Counting(has_layer))
    assert logged(caplog) == [warning, f"the export {path.name} takes ids of shape (2, 3, 4) and type int64"]


class LastState(nn.GRU):
    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x)[1]


@needs_torchscript
def test_an_output_with_two_layers_first_has_no_fixed_batch(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    exports("torchscript", tmp_path, torch.rand(2, 6, 8)).check(LastState(8, 5, num_layers=2, batch_first=True))
    assert not logged(caplog)


class Branching(nn.Module):
    """Which way it goes depends on values, which no graph can hold."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(8, 4)

    def forward(self, x: Tensor) -> Tensor:
        return self.layer(x) if float(x.sum()) > 0 else -self.layer(x)


def manager(folder: Path | None, comm: Any = None, **options: Any) -> MPIManager:
    given: dict[str, Any] = {"data": Rows(X, Y, 10), "make": lambda: nn.Linear(8, 4), **options}
    data: Data = given.pop("data")
    files = [] if data.makes_batches else ["all"]
    return MPIManager(comm, data, Algo("sgd", lr=0.1), Built(given.pop("make")), 1, files, None,
                      output=folder, trial_name="t", **given)  # fmt: skip


@pytest.mark.parametrize("data", [Rows(X, Y, 10), Batches(cut(X, Y, [10, 20]))])
@pytest.mark.parametrize("ranks", [1, 3])
@pytest.mark.slow
def test_a_training_leaves_the_model_that_it_trained(data: Data, ranks: int, tmp_path: Path) -> None:
    world = VirtualWorld(ranks) if ranks > 1 else None
    made = manager(tmp_path, world, data=data, export=[EXPORT_FORMAT])
    assert made.train() is not None
    loaded = load_exported(tmp_path / f"Built_t_{EXPORT_ENDING}")
    x = torch.from_numpy(X)
    assert made.model is not None and torch.equal(loaded(x), made.model(x))
    assert tmp_path / f"Built_t_{EXPORT_ENDING}" in made.files.paths


@pytest.mark.slow
def test_exporting_does_not_change_the_training(tmp_path: Path) -> None:
    make = lambda: nn.Sequential(nn.Dropout(0.5), nn.Linear(8, 4))  # noqa: E731
    states = []
    for folder, formats in (("a", []), ("b", [EXPORT_FORMAT, "torch-export"])):
        made = manager(tmp_path / folder, VirtualWorld(2), make=make, export=formats)
        made.train()
        states.append(made.model.state_dict())
    assert all(torch.equal(states[0][key], states[1][key]) for key in states[0])


def test_a_file_that_is_there_is_refused(tmp_path: Path) -> None:
    (tmp_path / "Built_t_model.pt2").write_bytes(b"old")
    with pytest.raises(OptionsError, match=r"Built_t_model.pt2 already there.*--overwrite"):
        manager(tmp_path, export=["torch-export"]).train()
    assert manager(tmp_path, export=["torch-export"], overwrite=True).train() is not None
    assert (tmp_path / "Built_t_model.pt2").read_bytes() != b"old"


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("name", "ranks"), [("torch-export", 1), ("torch-export", 2), ("onnx", 1)], indirect=["name"])
def test_a_model_that_cannot_be_exported_is_refused_before_training(
    name: str, ranks: int, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """In one line, which names that of the model."""
    world = VirtualWorld(ranks) if ranks > 1 else None
    refused = rf"--export {name}: the model cannot be exported \(\w+: .* in {Path(__file__).name}, line \d+\): "
    refused += r"give the arguments of forward\(\) as export_inputs \(.*\), or drop --export$"
    with pytest.raises(OptionsError, match=refused) as e:
        manager(tmp_path, world, make=Branching, export=[name]).train()
    assert "\n" not in str(e.value) and "forward" not in capsys.readouterr().err
    assert os.listdir(tmp_path) == []


def test_unknown_formats_list_the_known() -> None:
    with pytest.raises(OptionsError, match=r"--export: unknown export format 'pickle': choose one of onnx, torch-exp"):
        manager(Path("."), export=["pickle"]).close()


def test_without_torchscript_the_other_format_of_torch_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(torch.jit, "trace", raising=False)
    with pytest.raises(OptionsError, match=r"--export torchscript: torch \S+ has no TorchScript: use torch-export"):
        resolve_export_formats("torchscript")


@needs_torchscript
def test_formats_count_once() -> None:
    assert resolve_export_formats(["torchscript", "torch-export", "torchscript"]) == ("torchscript", "torch-export")


def test_without_a_folder_there_is_nowhere_to_export_to() -> None:
    with pytest.raises(OptionsError, match=r"--export needs a folder.*--output"):
        manager(None, export=[EXPORT_FORMAT]).close()


def test_without_its_packages_onnx_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "onnxscript", None)
    with pytest.raises(OptionsError, match=r"--export onnx needs onnx and onnxscript: pip install onnx onnxscript"):
        manager(Path("."), export=["onnx"]).close()


@pytest.fixture
def broken() -> Iterator[str]:
    """A format whose files cannot be written."""

    def write(module: nn.Module, call: ExampleCall, path: Path) -> None:
        path.write_bytes(b"half")
        raise OSError(28, "No space left on device")

    FORMATS.register("broken", type(FORMATS["onnx"])("model.broken", write))
    yield "broken"
    del FORMATS._entries["broken"]


def test_a_full_disk_is_one_line_and_keeps_the_old_file(broken: str, tmp_path: Path) -> None:
    made = exports(broken, tmp_path, torch.from_numpy(np.zeros((2, 8), np.float32)))
    (path,) = made.paths.values()
    path.write_bytes(b"old")
    with pytest.raises(DataError, match=r"model\.broken: cannot write"):
        made.write(nn.Linear(8, 4))
    assert path.read_bytes() == b"old" and os.listdir(tmp_path) == [path.name]


def test_a_format_that_cannot_be_written_costs_no_other(broken: str, tmp_path: Path) -> None:
    paths = {broken: tmp_path / "a", EXPORT_FORMAT: tmp_path / "b"}
    with pytest.raises(DataError, match=r"^\S+/a: cannot write"):
        ModelExporter(paths, ExampleCall.of_rows(batch(2))).write(Normed())
    assert os.listdir(tmp_path) == ["b"]


@pytest.mark.slow
def test_a_disk_without_room_is_reported_in_one_line(name: str, tmp_path: Path) -> None:
    with small_files(2000), pytest.raises(DataError, match=r"cannot write \(File too large\): make room"):
        exports(name, tmp_path, *batch(2)).write(Normed())
    assert os.listdir(tmp_path) == []
