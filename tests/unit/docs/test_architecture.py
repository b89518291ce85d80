"""The files and classes that the page on the architecture names exist."""

import ast
import re
from pathlib import Path

ROOT = Path(__file__).parents[3]
PAGE = (ROOT / "docs/architecture.md").read_text()


def test_every_path_exists():
    paths = re.findall(r"`([\w/]+(?:/|\.py))`", PAGE)
    assert len(paths) > 30
    assert [path for path in paths if not (ROOT / "nnlo" / path).exists() and not (ROOT / path).exists()] == []


def test_every_class_exists():
    source = "\n".join(path.read_text() for path in (ROOT / "nnlo").rglob("*.py"))
    named = set(re.findall(r"`([A-Z]\w+)[`.]", PAGE))
    assert len(named) > 20
    assert named - set(re.findall(r"^class (\w+)", source, re.MULTILINE)) == set()


def list_definitions(path):
    """The functions and classes of a file, and their methods as `Class.method`."""
    nodes = [node for node in ast.parse(path.read_text()).body if isinstance(node, ast.ClassDef | ast.FunctionDef)]
    classes = [node for node in nodes if isinstance(node, ast.ClassDef)]
    methods = [f"{owner.name}.{node.name}" for owner in classes for node in owner.body if hasattr(node, "name")]
    return [node.name for node in nodes] + methods


def test_the_code_on_the_way_of_a_batch_is_in_its_files():
    rows = re.findall(r"^\| \d+ \| `(\S+)` \| `([\w.]+)`", PAGE, re.MULTILINE)
    assert len(rows) > 40
    assert [name for path, name in rows if name not in list_definitions(ROOT / "nnlo" / path)] == []
