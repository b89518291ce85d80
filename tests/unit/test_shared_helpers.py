"""No file imports a test module: the helpers that tests share are in tests/support."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

TESTS = Path(__file__).parents[1]
MODULES = {path.stem for pattern in ("test_*.py", "bodies_*.py") for path in TESTS.rglob(pattern)}
# A syntax tree would miss the imports of programs that tests keep in strings.
IMPORT = re.compile(r"^ *(?:from [\w.]+ )?import (?:\([^)]*\)|[\w., ]+)", re.MULTILINE)


def imported_tests(text: str) -> set[str]:
    """The names of the test modules that a source text imports."""
    statements = " ".join(IMPORT.findall(text))
    return MODULES.intersection(re.findall(r"\w+", statements))


def test_no_file_imports_a_test_module() -> None:
    found = {}
    for path in TESTS.rglob("*.py"):
        # A test may import its own module in a subprocess.
        own_name = ".".join(path.relative_to(TESTS.parent).with_suffix("").parts)
        if names := imported_tests(path.read_text().replace(f"from {own_name} ", "")):
            found[own_name] = names
    assert not found, "move the shared helpers to tests/support"


@pytest.mark.parametrize(
    "text",
    [
        "from tests.unit.test_layers import ROOT",
        "    import tests.unit.test_layers",
        "from tests.unit import (\n    test_layers as layers,\n)",
        "from .test_layers import ROOT",
    ],
    ids=["from the module", "indented", "from its folder", "relative"],
)
def test_each_form_of_import_is_found(text: str) -> None:
    assert imported_tests(text) == {"test_layers"}
