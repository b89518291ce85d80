"""The changelog is short, and begins with this version."""

import re
from pathlib import Path

import nnlo

CHANGELOG = (Path(__file__).parents[3] / "CHANGELOG.md").read_text()


def test_it_stays_within_its_limit_of_words():
    assert len(CHANGELOG.split()) <= 3500


def test_this_release_has_a_few_highlights_and_then_its_upgrade_steps():
    release = CHANGELOG.split("\n## ")[1]
    highlights, steps, _ = release.partition("**Upgrade steps")
    assert steps
    assert len(highlights.strip().splitlines()[2:]) <= 5
    assert len(release.split()) <= 400


def test_it_begins_with_this_version():
    assert re.findall(r"^## (.*)", CHANGELOG, re.MULTILINE)[0] == nnlo.__version__
