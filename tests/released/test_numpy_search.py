"""The trials after a resume draw the same numbers from NumPy as those that a release has run."""

import re
import shutil
from pathlib import Path

import pytest

from tests.released.numpy_search import find_journal, search
from tests.support.loops import warnings_of_nnlo

pytestmark = pytest.mark.usefixtures("inputs")


def restore_journal(release):
    Path("stored").mkdir(exist_ok=True)
    shutil.copy(find_journal(release), Path("stored", "trials.jsonl"))


def test_a_search_of_version_0_5_0():
    restore_journal("v0_5_0")
    stored, new = search(trials=2)
    assert new == stored


def test_a_search_of_version_0_6_0_with_the_seed_that_the_warning_names():
    restore_journal("v0_6_0")
    with warnings_of_nnlo() as warnings:
        search(trials=1)
    (seed,) = re.findall(r"np\.random\.seed\((\d+)\)", "\n".join(warnings))
    stored, new = search(trials=2, numpy_seed=int(seed))
    assert new == stored
