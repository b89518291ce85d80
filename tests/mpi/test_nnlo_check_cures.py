"""`nnlo check` names the cure for faults of the data and for constants, and answers "the same" once it is applied."""

from pathlib import Path

import pytest

from tests.mpi.launch import launch

SCRIPT = Path(__file__).parent / "scripts" / "checked_data.py"
#: By the words of the script, a part of the place and of the cure.
FAULTS = {
    "cursor": ("each call changes dataset.taken", "choose the sample by its index alone"),
    "generator processes": ("the generator dataset.rng", "seed it for each sample"),
    "collate_generator": ("the generator collate_fn.rng", "the global generators instead, and give collate_whole"),
    "constant": ("in the layer 'mix' (Mix), where each rank has drawn its own model.mix.shift", "seed all ranks"),
    "loss_constant": ("step.scale, which each rank has drawn for itself", "seed all ranks"),
    "centre micro": ("a sample depends on the others", "give collate_whole=True"),
    "padding micro": ("each micro-batch is padded by itself", "give collate_whole=True"),
    "padding": ("in the layer 'rnn' (GRU)", "give collate_whole=True"),
    "packed": ("in the layer 'mix' (Mix), where the rows", "cure: compute that from nnlo.gather() of the rows"),
}


@pytest.mark.sweep
@pytest.mark.sampled(1)
@pytest.mark.parametrize("way", ["fit", "loop"])
@pytest.mark.parametrize("words", FAULTS, ids=lambda words: words.replace(" ", "-"))
def test_the_cure_that_is_named_gives_the_same(words, way, tmp_path):
    command = ["nnlo", "check", "--steps", "1", SCRIPT, way, *words.split()]
    result = launch(3, command, cwd=tmp_path)
    assert result.code == 1, result
    _, place, cure, _ = result.stdout.splitlines()
    assert FAULTS[words][0] in place, result
    assert FAULTS[words][1] in cure, result
    cured = launch(3, [*command, "cured"], cwd=tmp_path)
    assert (cured.code, cured.stdout.partition(":")[0]) == (0, "the same"), cured


@pytest.mark.sampled(1)
@pytest.mark.parametrize("way", ["fit", "loop"])
def test_batches_that_cannot_be_cut_by_rows_get_another_cure(way, tmp_path):
    command = ["nnlo", "check", "--steps", "1", SCRIPT, way, "centre", "time_first"]
    result = launch(2, command, cwd=tmp_path)
    assert "give fixed_micro_batches=True" in result.stdout and "collate_whole" not in result.stdout, result
    cured = launch(2, [*command, "cured"], cwd=tmp_path)
    assert (cured.code, cured.stdout.partition(":")[0]) == (0, "the same"), cured


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("words", "cure"),
    [
        ("fit centre sizes", "cure: drop sample_sizes, and give collate_whole=True"),
        ("loop centre sizes", "cure: drop sample_sizes, and give collate_whole=True"),
    ],
)
def test_a_cure_includes_the_options_that_stand_in_its_way(words, cure, tmp_path):
    result = launch(2, ["nnlo", "check", "--steps", "1", SCRIPT, *words.split()], cwd=tmp_path)
    assert cure in result.stdout, result


WEIGHT_AS_OUTPUT = """
import nnlo, torch

class Net(torch.nn.Linear):
    def forward(self, x):
        return super().forward(x), self.weight.clone()

def loss(outputs, y):
    return (outputs[0] - y).norm() + outputs[1].norm()

torch.manual_seed(0)
nnlo.fit(Net(6, 3), (torch.randn(32, 6), torch.randn(32, 3)), loss=loss, batch=16, split_batches=True)
"""


@pytest.mark.slow
def test_gather_loss_is_not_named_for_outputs_without_rows(tmp_path):
    (tmp_path / "train.py").write_text(WEIGHT_AS_OUTPUT)
    result = launch(2, ["nnlo", "check", "--steps", "1", "train.py"], cwd=tmp_path)
    assert "give the loss only tensors with a row for each sample" in result.stderr, result
    assert "gather_loss" not in result.stdout + result.stderr, result
