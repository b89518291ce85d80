"""The page on Hugging Face's `Trainer` is true: its calls of `fit` reach the weights of the real `Trainer`."""

from __future__ import annotations

import ast
import dataclasses
import re
from functools import partial
from pathlib import Path

import pytest
import torch
from torch.nn.utils import parameters_to_vector
from torch.utils.data import DataLoader

import nnlo
from nnlo.comm.virtual import VirtualWorld
from tests.support.pages import blocks_of

transformers = pytest.importorskip("transformers")

PAGE = (Path(__file__).parents[3] / "docs" / "reference" / "trainer.md").read_text()
DEFAULTS, EXAMPLE = [block for block in blocks_of(PAGE) if block.language in ("python", "diff")]
SETUP = EXAMPLE.side("-").partition("arguments = ")[0]
#: Each side of a comparison is a script. Those for the defaults have full batches only, as `schedule` needs.
SCRIPTS = {
    "example": (EXAMPLE.side("-"), EXAMPLE.side("+")),
    "resumable": (
        EXAMPLE.side("-"),
        EXAMPLE.side("+").replace("micro_batch=", 'checkpoint="cp", restore="auto", micro_batch='),
    ),
    "defaults": (
        f"{SETUP}transformers.Trainer(model, transformers.TrainingArguments(), collator, samples[:16]).train()",
        f"{SETUP}samples = samples[:16]\n{DEFAULTS.text}",
    ),
}


def run_in_order(script: str) -> torch.Tensor:
    """Run a script without shuffling, and return the weights of its model."""
    in_order = 'TrainingArguments(train_sampling_strategy="sequential", use_cpu=True, '
    names = {"nnlo": nnlo, "DataLoader": DataLoader}
    exec(script.replace("shuffle=True", "shuffle=False").replace("TrainingArguments(", in_order), names)
    return parameters_to_vector(names["model"].parameters()).detach()


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("case", "workers"), [("example", 3), ("resumable", 1), ("defaults", 1)])
def test_fit_reaches_the_weights_of_the_trainer(case, workers, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    if workers > 1:
        monkeypatch.setattr(nnlo, "fit", partial(nnlo.fit, comm=VirtualWorld(1 + workers)))
    initial, expected, trained = map(run_in_order, (SETUP, *SCRIPTS[case]))
    assert torch.dist(trained, expected) < 1e-4 * torch.dist(initial, expected)


def test_the_tables_have_the_defaults_of_the_trainer():
    rows = re.findall(r"^\| `(\w+)` \| `([^`]+)` \| ", PAGE, re.MULTILINE)
    defaults = {field.name: field.default for field in dataclasses.fields(transformers.TrainingArguments)}
    assert len(rows) > 30
    assert {name: ast.literal_eval(text) for name, text in rows} == {name: defaults[name] for name, _ in rows}
