"""Only the code for storing and resuming knows the keys of a checkpoint, and a mode names its own options."""

from __future__ import annotations

import ast
import re
from pathlib import Path
from types import SimpleNamespace

import pytest

from nnlo.algos import Easgd, EasgdOptions, Gem, GemOptions
from nnlo.algos.base import AgreedOption
from nnlo.errors import OptionsError
from nnlo.options import fields_of
from nnlo.resume.fingerprint import _mode_fingerprint, check_fingerprint

ROOT = Path(__file__).parents[2]
KEEPERS = ("nnlo/storage/", "nnlo/resume/", "nnlo/released/")
#: A manifest, or a key within a `Tree` of the typed state.
RAW_ACCESS = re.compile(r"""\.manifest\b|(\.master|\.record|read_worker\(\w*\))(\.(?!weights)\w+)?(\[|\.get\()["']""")


def test_other_packages_read_checkpoints_as_typed_state() -> None:
    found = []
    for folder in ("nnlo", "drivers", "models"):
        for path in (ROOT / folder).rglob("*.py"):
            name = path.relative_to(ROOT).as_posix()
            if not name.startswith(KEEPERS):
                found += [f"{name}: {match[0]}" for match in RAW_ACCESS.finditer(path.read_text())]
    assert not found


def test_the_fingerprint_names_no_option_of_easgd_or_gem() -> None:
    tree = ast.parse((ROOT / "nnlo/resume/fingerprint.py").read_text())
    words = set(re.findall(r"\w+", ast.unparse(tree).replace("-", "_")))
    names = {field.name for options in (EasgdOptions, GemOptions) for field in fields_of(options)}
    assert not {name for name in names & words if name.startswith(("elastic", "gem", "worker"))}


@pytest.mark.parametrize(
    ("algorithm", "stored"),
    [
        (Easgd(EasgdOptions(elastic_momentum=0.9)), {"worker_optimizer": "sgd", "elastic": True}),
        (Gem(GemOptions()), {"worker_optimizer": None, "elastic": False}),
        (Gem(GemOptions(gem_adaptive=True)), {"worker_optimizer": None, "elastic": False, "gem_adaptive": True}),
        (SimpleNamespace(must_agree=()), {"worker_optimizer": None, "elastic": False}),
        (
            SimpleNamespace(must_agree=(), options=SimpleNamespace(worker_optimizer="adam", elastic_momentum=0.5)),
            {"worker_optimizer": "adam", "elastic": True},
        ),
    ],
)
def test_modes_keep_the_fingerprints_of_releases(algorithm, stored) -> None:
    assert _mode_fingerprint(algorithm) == stored


def test_a_checkpoint_must_agree_with_a_declared_option() -> None:
    class Clipped(Gem):
        must_agree = (AgreedOption("gem_clip", "clip", "--gem-clip {}"),)

    modes = [Clipped(GemOptions(gem_clip=clip)) for clip in (1.0, 2.0)]
    saved, current = ({**_mode_fingerprint(mode), "files": ""} for mode in modes)
    check_fingerprint(Path("cp"), saved, saved, modes[0])
    with pytest.raises(OptionsError, match=r"had --gem-clip 1\.0, and this run has --gem-clip 2\.0"):
        check_fingerprint(Path("cp"), saved, current, modes[1])
