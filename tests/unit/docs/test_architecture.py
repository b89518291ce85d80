"""The files and classes that the page on the architecture names exist."""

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


def test_the_classes_on_the_way_of_a_gradient_are_in_their_files():
    rows = re.findall(r"^\| \d+ \| `(\S+)` \| `(\w+)`", PAGE, re.MULTILINE)
    assert len(rows) > 10
    assert [row for row in rows if f"\nclass {row[1]}" not in (ROOT / "nnlo" / row[0]).read_text()] == []
