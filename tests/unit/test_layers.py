"""Imports run one way and form no circle, `comm`, `data` and `model` never meet, and one module imports mpi4py."""

from __future__ import annotations

import ast
import re
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import networkx as nx
import pytest

ROOT = Path(__file__).parents[2]
LAYERS = (
    (
        "errors",
        "io_errors",
        "combinations",
        "options",
        "registry",
        "version",
        "logs",
        "observer",
        "open_loop",
        "runtime",
        "text",
        "torch_compat",
    ),
    ("adapter", "tensors", "optim", "compress", "topology"),
    ("algos",),
    ("comm", "data", "model"),
    ("storage",),
    ("evaluation",),
    ("training",),
    ("resume",),
    ("reporting",),
    ("roles", "keras", "callbacks"),
    ("manager",),
    ("resolve",),
    ("optimize", "experiments", "prediction", "landscape", "lidar"),
    ("signatures",),
    ("api", "search_api", "loop"),
    ("cli", "check", "doctor", "supervisor"),
    ("main", "__main__", "drivers", "models", "mpi", "train"),
)
"""The parts of nnlo, lowest first: a part imports from its own layer and from those before it."""

STRANGERS = {"comm", "data", "model"}
"""Parts of one layer that do not import one another either."""

FEATURES = {
    "checkpoint": {
        "errors": "__init__",
        "storage": "store history_log shards scheduler_state",
        "resume": "state loss_buffers restored constants fingerprint schedule_changes fit_schedule",
        "reporting": "rescue",
        "roles": "checkpointer",
        "manager": "take_over load old_scores",
        "loop": "saved_script script_states script_schedule script_exits",
    },
    "validation": {
        "errors": "__init__",
        "evaluation": "scorer messages rounds",
        "roles": "scheduler model ranks sharing validator collective dispatcher assistant worker_state",
        "manager": "data trained_rows calls evaluate scoring sums",
    },
}
"""The packages that span several layers, and the part that each of their modules counts as."""

ALIASES = {
    **{
        f"nnlo.{package}.{module}": part
        for package, parts in FEATURES.items()
        for part, names in parts.items()
        for module in names.split()
    },
    "nnlo.training.loggers": "reporting",
    "nnlo.migrations.__init__": "errors",
    "nnlo.migrations.search_settings": "errors",
    "nnlo.migrations.chosen_steps": "errors",
    "nnlo.migrations.held_out": "errors",
    "nnlo.migrations.digests": "tensors",
    "nnlo.migrations.keras_names": "tensors",
    "nnlo.migrations.pickled_data": "tensors",
    "nnlo.migrations.master_state": "resume",
    "nnlo.migrations.counted_steps": "roles",
    "nnlo.migrations.schedules": "roles",
    "nnlo.migrations.unsent_updates": "roles",
    "nnlo.migrations.added_parameters": "loop",
    "nnlo.migrations.compiled_names": "loop",
    "nnlo.migrations.loop_state": "loop",
    "nnlo.migrations.passes": "loop",
}
"""What counts as another part: a feature's modules, an import path that passes on names, and the migrations."""

READERS = {
    "nnlo.data.base": {"file_names"},  # of a pickled `Data`
    "nnlo.manager.setup.schedulers": {"_read_intervals"},
    "nnlo.loop.data.shards": {"load_state_dict"},
    "nnlo.loop.objects": {"load_late_objects"},
    "nnlo.checkpoint.script_states": {"__init__", "load_script_state"},
    "nnlo.validation.trained_rows": {"keep_split", "read_split"},
    "nnlo.checkpoint.load": {"load_checkpoint"},
    "nnlo.checkpoint.take_over": {"follow_earlier_run"},
    "nnlo.manager.setup.agree": {"_agree_on_layout"},  # the layout of the stored weights
    "nnlo.model.weight_files": {"_read_provenance", "_read_twin_provenance"},
    "nnlo.optimize.plan": {"_list_differences"},  # from the stored journal
    "nnlo.resolve.stored_model": {"_find_layout"},
    "nnlo.checkpoint.restored": {"__init__"},
    "nnlo.roles.coordinator.controller": {"_compare_schedule"},
    "nnlo.roles.dispatch": {"make_coordinator"},  # the master that replays a record
    "nnlo.roles.server.pipelined_worker": {"_restore_batches"},
    "nnlo.training.replay": {"read_recorded_run"},
}
"""The functions that read or load a stored file of an earlier release. No others may use `nnlo.migrations`."""

LEVEL = {part: level for level, parts in enumerate(LAYERS) for part in parts}
ADAPTER_MODULE = "nnlo.adapter"
MIGRATIONS = "nnlo.migrations"
MPI_MODULE = "nnlo.comm.mpi.lifecycle"


def modules() -> dict[str, Path]:
    """{module name: file} of the package, with the folders drivers and models as it installs them."""
    folders = {"nnlo": ROOT / "nnlo", "nnlo.drivers": ROOT / "drivers", "nnlo.models": ROOT / "models"}
    return {
        ".".join((name, *path.relative_to(folder).with_suffix("").parts)): path
        for name, folder in folders.items()
        for path in sorted(folder.rglob("*.py"))
    }


def imports(module: str, source: str) -> Iterator[str]:
    """The full name of everything that a module imports, at its top or within functions."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            base = ".".join(module.split(".")[: -node.level]) if node.level else ""
            origin = ".".join(filter(None, (base, node.module)))
            yield from (f"{origin}.{alias.name}" for alias in node.names)


def part_of(name: str) -> str:
    """'comm' of 'nnlo.comm.mpi.lifecycle'; '' of the package itself, whose `__init__` gathers the public names."""
    if part := ALIASES.get(name) or ALIASES.get(name.rpartition(".")[0]):
        return part
    return [*name.split("."), ""][1].removesuffix("__init__")


def faults(module: str, source: str) -> list[str]:
    """One line for each import of `module` that is not allowed, and for a part that has no layer."""
    part, found = part_of(module), []
    if part and part not in LEVEL:
        return [f"{module}: '{part}' has no place in LAYERS"]
    for name in imports(module, source):
        target = part_of(name)
        if name.split(".")[0] == "mpi4py" and module != MPI_MODULE:
            found.append(f"{module} imports mpi4py: only {MPI_MODULE} does")
        elif f"{name}.".startswith(("keras.", "nnlo.keras.")) and part != "keras":
            found.append(f"{module} imports {name}: ask {ADAPTER_MODULE} instead")
        elif name.split(".")[0] == "nnlo" and part and target != part and not allowed(part, target):
            found.append(f"{module} imports {name}: '{target or 'nnlo'}' is not below '{part}'")
    return found


def allowed(part: str, target: str) -> bool:
    # A name that is no part is a public name of the package itself, which stands where its manager does.
    return LEVEL.get(target, LEVEL["manager"]) <= LEVEL[part] and not {part, target} <= STRANGERS


def circles(sources: dict[str, str]) -> list[list[str]]:
    """The groups of modules that import each other, also for types alone or within functions."""
    homes = {module.removesuffix(".__init__"): module for module in sources}
    graph = nx.DiGraph()
    for module, source in sources.items():
        for name in imports(module, source):
            if target := homes.get(name) or homes.get(name.rpartition(".")[0]):
                graph.add_edge(module, target)
    return [sorted(group) for group in nx.strongly_connected_components(graph) if len(group) > 1]


@pytest.fixture(scope="module")
def sources() -> dict[str, str]:
    return {module: path.read_text() for module, path in modules().items()}


def test_imports_run_one_way(sources: dict[str, str]) -> None:
    assert [fault for module, source in sources.items() for fault in faults(module, source)] == []


def list_migrating_functions(module: str, source: str) -> set[str]:
    """The functions of a module that use a name which it has imported from `nnlo.migrations`."""
    names = {name.rpartition(".")[2] for name in imports(module, source) if name.startswith(MIGRATIONS)}
    nodes = ast.walk(ast.parse(source))
    functions = (node for node in nodes if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef))
    return {one.name for one in functions if any(getattr(node, "id", None) in names for node in ast.walk(one))}


def test_migrations_run_only_where_a_file_is_read(sources: dict[str, str]) -> None:
    importers = {
        module: text
        for module, text in sources.items()
        if not module.startswith(MIGRATIONS) and any(name.startswith(MIGRATIONS) for name in imports(module, text))
    }
    assert {module: list_migrating_functions(module, text) for module, text in importers.items()} == READERS


def test_no_two_classes_have_the_same_name(sources: dict[str, str]) -> None:
    statements = (statement for source in sources.values() for statement in ast.parse(source).body)
    names = Counter(statement.name for statement in statements if isinstance(statement, ast.ClassDef))
    assert [name for name, count in names.items() if count > 1] == ["Trial"]  # both are released


def test_no_file_is_in_an_import_circle(sources: dict[str, str]) -> None:
    assert circles(sources) == []


@pytest.mark.parametrize(
    "line", ["import nnlo.a", "if TYPE_CHECKING:\n    from nnlo.a import A", "def late():\n    from nnlo import a"]
)
def test_a_circle_is_noticed(line: str) -> None:
    assert circles({"nnlo.a": "from nnlo.b import B", "nnlo.b": line}) == [["nnlo.a", "nnlo.b"]]


@pytest.mark.parametrize(
    ("package", "forbidden"),
    [
        ("nnlo.drivers", ["nnlo.drivers"]),
        ("nnlo.roles.compute", ["nnlo.roles.coordinator", "nnlo.roles.server", "nnlo.roles.peers"]),
        ("nnlo.roles.coordinator", ["nnlo.roles.compute", "nnlo.roles.server", "nnlo.roles.peers"]),
        ("nnlo.checkpoint.checkpointer", ["nnlo.roles.compute", "nnlo.roles.server", "nnlo.roles.peers"]),
        ("nnlo.roles.compute", ["nnlo.checkpoint.checkpointer"]),
        ("nnlo.roles.server", ["nnlo.roles.peers"]),
        ("nnlo.roles.peers", ["nnlo.roles.server"]),
        ("nnlo.comm.shm", ["nnlo.comm.mpi", "nnlo.comm.virtual"]),
        ("nnlo.comm.virtual", ["nnlo.comm.mpi", "nnlo.comm.shm"]),
    ],
)
def test_subpackages_keep_apart(sources: dict[str, str], package: str, forbidden: list[str]) -> None:
    wrappers = {"nnlo.drivers.MPIGDriver"}  # TrainingDriver with a fixed model
    inside = [module for module in sources if f"{module}.".startswith(f"{package}.") and module not in wrappers]
    imported = {name for module in inside for name in imports(module, sources[module])}
    assert inside
    assert [name for name in imported if name.startswith(tuple(f"{other}." for other in forbidden))] == []


def outside_keras(sources: dict[str, str], pattern: str) -> list[str]:
    return [module for module, source in sources.items() if part_of(module) != "keras" and re.search(pattern, source)]


def test_only_the_adapter_names_the_keras_package(sources: dict[str, str]) -> None:
    assert outside_keras(sources, r"nnlo\.keras\b|KerasModule|\.(shared|keras)_model\b") == [ADAPTER_MODULE]


def test_private_names_of_keras_stay_in_its_package(sources: dict[str, str]) -> None:
    names = (
        "call_has_training_arg|called|compile_loss|compile_metrics|compute_loss|flatten_layers|functional|"
        "inputs_struct|learning_rate|losses|outputs_struct|seed_generators|trainable|value"
    )
    assert outside_keras(sources, rf'(?<!self)[."]_({names})\b|keras\.src') == []


def test_no_folder_has_more_than_22_modules() -> None:
    sizes = Counter(path.parent for path in modules().values())
    assert {folder: size for folder, size in sizes.items() if size > 22} == {}


@pytest.mark.parametrize(
    ("module", "line"),
    [
        ("nnlo.tensors.flat", "from nnlo.algos.base import Server"),
        ("nnlo.algos.downpour", "import nnlo.comm.messages"),
        ("nnlo.algos.downpour", "from nnlo import roles"),
        ("nnlo.algos.downpour", "from nnlo import MPIManager"),
        ("nnlo.algos.downpour", "from ..manager import MPIManager"),
        ("nnlo.data.base", "def late():\n    from nnlo.model.losses import get_loss"),
        ("nnlo.storage.provenance", "from nnlo.training.job import Job"),
        ("nnlo.training.job", "from nnlo.reporting.files import OutputFiles"),
        ("nnlo.training.job", "from nnlo.training.loggers import CSVLogger"),
        ("nnlo.comm.virtual.world", "import nnlo.data"),
        ("nnlo.comm.virtual.world", "from mpi4py import MPI"),
        ("nnlo.drivers.TrainingDriver", "import mpi4py.MPI"),
        ("nnlo.__init__", "import mpi4py"),
        ("nnlo.api", "from nnlo.keras.module import KerasModule"),
        ("nnlo.api", "import keras"),
        ("nnlo.drawer", "import math"),
        ("nnlo.checkpoint.drawer", "import math"),
        ("nnlo.checkpoint.__init__", "from nnlo.checkpoint.store import FORMAT"),
        ("nnlo.checkpoint.store", "from nnlo.checkpoint import restored"),
        ("nnlo.validation.scorer", "from nnlo.training.job import Job"),
    ],
)
def test_wrong_import_is_noticed(module: str, line: str) -> None:
    assert len(faults(module, line)) == 1


@pytest.mark.parametrize(
    ("module", "line"),
    [
        ("nnlo.comm.mpi.lifecycle", "from mpi4py import MPI"),
        ("nnlo.comm.mpi.lifecycle", "from .. import messages"),
        ("nnlo.comm.mpi.lifecycle", "from nnlo.comm.base import Transport"),
        ("nnlo.optim.build", "from nnlo import errors"),
        ("nnlo.optim.build", "from nnlo.tensors.flat import FlatModel"),
        ("nnlo.__init__", "from nnlo.manager import MPIManager"),
        ("nnlo.drivers.GetData", "import numpy, nnlo.data.digits"),
    ],
)
def test_right_import_passes(module: str, line: str) -> None:
    assert faults(module, line) == []


@pytest.mark.parametrize("module", ["nnlo", "nnlo.drivers", "nnlo.models"])
def test_importing_the_package_starts_no_mpi(module: str, tmp_path: Path) -> None:
    program = f"import sys, {module}; sys.exit('mpi4py' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", program], cwd=tmp_path).returncode == 0


@pytest.mark.slow
def test_a_feature_can_be_imported_first(tmp_path: Path) -> None:
    """Its modules use `manager` and `loop`, whose `__init__` must not lead back to them."""
    first = ["checkpoint.take_over", "checkpoint.saved_script", "validation.data"]
    program = (
        "import importlib, multiprocessing as mp, sys, torch\n"
        "for name in sys.argv[1:]:\n"
        "    child = mp.get_context('fork').Process(target=importlib.import_module, args=[f'nnlo.{name}'])\n"
        "    child.start(); child.join(); assert child.exitcode == 0, name"
    )
    assert subprocess.run([sys.executable, "-c", program, *first], cwd=tmp_path, timeout=300).returncode == 0


def test_training_loads_no_compiler(tmp_path: Path) -> None:
    """torch's takes every rank a second or two; its optimizers load it unless they are kept from it."""
    program = (
        "import sys; from nnlo.optim import OptimizerSpec; from torch import ones\n"
        "for name in ('sgd', 'adam', 'adamw', 'rmsprop'):\n"
        "    optimizer, vector = OptimizerSpec.of(name, {'lr': 0.5}).build(ones(2)), ones(2)\n"
        "    optimizer.step(vector, ones(2))\n"
        "    optimizer.load_state_dict(optimizer.state_dict())\n"
        "sys.exit('torch._dynamo' in sys.modules)"
    )
    assert subprocess.run([sys.executable, "-c", program], cwd=tmp_path).returncode == 0


def test_a_module_of_the_package_is_imported_on_first_use():
    code = "import nnlo; print(nnlo.topology.__name__, hasattr(nnlo, 'nothing'))"
    assert subprocess.check_output([sys.executable, "-c", code], text=True) == "nnlo.topology False\n"
