"""Outside nnlo/check, only the places that nnlo.model.inspect lists look into the interpreter or walk objects."""

import ast
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
KINDS = {
    "frames": r"_getframe|currentframe|_current_frames|f_(back|code|globals|locals|trace)|(tb|cr|gi)_frame"
    r"|walk_(stack|tb)|extract_stack|inspect\.(stack|trace)|sys\.monitoring|set(trace|profile)|addaudithook",
    "bytecode": r"dis|linecache|__(code|closure|globals)__|co_(code|names|consts)|getclosurevars|getsource(lines)?"
    r"|orig_argv",
    "gc": r"get_(objects|referrers|referents)|getrefcount",
    "imports": r"meta_path|path_hooks|builtins\.__import__|sys\.modules\.(pop|update|setdefault|write)",
}
#: By file, the functions that stay.
KNOWN = {
    "comm/excepthook.py": {"_cut_at_library"},
    "comm/shutdown.py": {"_flush_files"},
    "comm/torch_address.py": {"_read_sources"},
    "loop/data/queue.py": {"release_unused"},
    "loop/diagnostics/steps.py": {"_find_plateaus"},
    "loop/distributed/adoption.py": {"check_at_start"},
    "model/inspect/settings.py": {
        "_list_methods",
        "_list_function_variables",
        "_list_names",
        "find_place",
        "list_named",
        "describe_code",
    },
    "model/user_code.py": {"load_file"},
    "optimize/function/trainer.py": {"_may_interrupt"},
    "runtime/status.py": {"_find_cause"},
}
#: What walks the user's objects, of nnlo/model/inspect, and the modules that may import one of these.
WALKS = {"walk", "list_members", "list_settings", "ObjectState", "ModelFingerprint", "describe_state"}
WALKERS = {
    "loop/data/contents.py",
    "validation/rounds.py",
    "manager/setup/held_generators.py",
    "manager/setup/reachable.py",
    "optimize/training/shared_objects.py",
    "roles/attributes.py",
    "roles/coordinator/controller.py",
    "validation/dispatcher.py",
    "checkpoint/schedule_changes.py",
}


def list_names(node):
    match node:
        case ast.Attribute(value, name):
            return [name, f"{ast.unparse(value)}.{name}"]
        case ast.Import(aliases):
            return [alias.name for alias in aliases]
        case ast.ImportFrom(module, aliases):
            return [module, *(name for alias in aliases for name in (alias.name, f"{module}.{alias.name}"))]
        case ast.Call(ast.Name("getattr"), [_, ast.Constant(name), *_]):
            return [name]
        case ast.Subscript(ast.Attribute(ast.Name("sys"), "modules"), ctx=ast.Store() | ast.Del()):
            return ["sys.modules.write"]
    return []


def find_functions(node, function="the module"):
    """The names of the functions that use one of KINDS."""
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
        function = node.name
    found = {function for name in list_names(node) for pattern in KINDS.values() if re.fullmatch(pattern, name)}
    return found.union(*(find_functions(child, function) for child in ast.iter_child_nodes(node)))


@pytest.mark.parametrize(
    "source",
    [
        "sys.settrace(trace)",
        "from inspect import stack",
        "import dis",
        "getattr(function, '__code__')",
        "gc.get_referrers(model)",
        "sys.meta_path.insert(0, finder)",
        "del sys.modules['mpi4py']",
    ],
)
def test_a_use_is_found(source):
    assert find_functions(ast.parse(f"def look():\n    {source}")) == {"look"}


def can_walk(tree):
    """Whether a module imports one of WALKS, or a whole module of nnlo.model.inspect."""
    for node in ast.walk(tree):
        names = list_names(node) if isinstance(node, ast.Import | ast.ImportFrom) else []
        for name in names[1:] if isinstance(node, ast.ImportFrom) else names:
            if re.fullmatch(rf"nnlo\.model\.inspect\.\w+(\.({'|'.join(WALKS)}))?", name):
                return True
    return False


@pytest.fixture(scope="module")
def trees():
    paths = [path for folder in ("nnlo", "drivers", "models") for path in (ROOT / folder).rglob("*.py")]
    sources = {str(path.relative_to(ROOT)).removeprefix("nnlo/"): path.read_text() for path in paths}
    return {name: ast.parse(text) for name, text in sources.items() if not name.startswith("check/")}


@pytest.mark.slow
def test_there_is_no_further_use(trees):
    found = {name: find_functions(tree) for name, tree in trees.items()}
    assert {name: functions for name, functions in found.items() if functions} == KNOWN


@pytest.mark.slow
def test_no_further_module_walks_the_users_objects(trees):
    assert {name for name, tree in trees.items() if can_walk(tree) and not name.startswith("model/inspect/")} == WALKERS


@pytest.mark.parametrize(("opening", "names"), [("places", KNOWN), ("modules", WALKERS)])
def test_the_docstring_gives_each_a_reason(opening, names):
    docstring = ast.get_docstring(ast.parse((ROOT / "nnlo" / "model" / "inspect" / "__init__.py").read_text()))
    section = docstring.split(f"\nOnly these {opening} ")[1].split("\nOnly these ")[0]
    assert [name for name in names if f"`{name}`" not in section] == []
