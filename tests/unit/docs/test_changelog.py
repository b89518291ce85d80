"""The changelog is short, and begins with this version."""

import re
from pathlib import Path

import nnlo

CHANGELOG = (Path(__file__).parents[3] / "CHANGELOG.md").read_text()


def test_it_stays_within_its_limit_of_words():
    assert len(CHANGELOG.split()) <= 3500


def test_it_begins_with_this_version():
    assert re.findall(r"^## (.*)", CHANGELOG, re.MULTILINE)[0] == nnlo.__version__
