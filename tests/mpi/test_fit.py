"""`nnlo.fit`, `nnlo.predict` and `--predict` over real mpirun, and the examples that use them."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import h5py
import pytest
import torch

from nnlo.model import load_model
from tests.mpi.launch import environment, launch
from tests.support.driving import write_h5
from tests.support.model_files import MODEL_FILE

pytestmark = pytest.mark.slow


EXAMPLES = Path(__file__).parents[2] / "examples"
PROGRAM = """
import torch
import nnlo
from nnlo.comm import world_comm

def build(seed):
    torch.manual_seed(seed)
    model = torch.nn.Sequential(torch.nn.Linear(5, 3), torch.nn.Linear(3, 3).requires_grad_(False))
    model.register_buffer("offset", torch.randn(3), persistent=False)
    return model

x = torch.randn(40, 5, generator=torch.Generator().manual_seed(9))
y = x[:, :3].argmax(1)
expected = build(0)
optimizer = torch.optim.SGD(expected[0].parameters(), lr=0.1)
model = build(world_comm().rank)
for options in ({"synchronous": True}, {"mode": "allreduce"}):
    history = nnlo.fit(model, (x, y), optimizer=torch.optim.SGD, lr=0.1, batch=20, epochs=3, **options)
    for _ in range(3):
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(expected(x), y).backward()
        optimizer.step()
    assert len(history["epochs"]) == 3
    torch.testing.assert_close(model.state_dict(), expected.state_dict())
    assert torch.equal(model.offset, expected.offset)
torch.testing.assert_close(nnlo.predict(model, x, batch=3), expected(x))
print("agrees")
"""


def test_all_ranks_start_from_rank_0_and_end_with_the_trained_model(tmp_path):
    (tmp_path / "program.py").write_text(PROGRAM)
    result = launch(3, tmp_path / "program.py", cwd=tmp_path)
    assert (result.code, result.stdout.count("agrees")) == (0, 3), result
    assert [path.name for path in tmp_path.iterdir()] == ["program.py"]


def test_ranks_share_a_prediction(tmp_path):
    model = load_model("mlp").get_model(inputs=8, hidden=4).eval()
    torch.save(model.state_dict(), tmp_path / "w.pt")
    x = torch.randn(1234, 8)
    write_h5(tmp_path / "a.h5", features=x.numpy())
    flags = "--model mlp --model-params inputs=8,hidden=4 --weights w.pt --batch 10 --predict a.h5"
    result = launch(3, ["TrainingDriver", *flags.split()], cwd=tmp_path)
    assert result.code == 0 and "1234/1234" in result.stderr, result
    with h5py.File(tmp_path / "a_predictions.h5") as file:
        torch.testing.assert_close(torch.from_numpy(file["predictions"][:]), model(x))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("folds", ["1", "2"])
def test_a_search_takes_the_data_of_a_model_file(folds, tmp_path):
    (tmp_path / "net.py").write_text(MODEL_FILE)
    (tmp_path / "space.yaml").write_text("lr: [0.01, 0.1]\n")
    flags = "--model net.py --search-space space.yaml --hyper-opt random --num-iterations 2 --epochs 1 --batch 5"
    result = launch(3, ["OptimizationDriver", *flags.split(), "--block-size", "2", "--n-fold", folds], cwd=tmp_path)
    assert result.code == 0 and "best of 2 trials" in result.stdout and "val_loss" in result.stdout, result


def run_example(*command, cwd):
    """Its output, after checking that it has learnt."""
    result = launch(3, [sys.executable, *map(str, command)], cwd=cwd, timeout=100)
    assert result.code == 0, result
    first, last = map(float, result.stdout.split("validation loss from ")[1].split()[0:3:2])
    assert last < 0.9 * first
    return result.stdout


@pytest.mark.sweep
def test_the_vae_example_learns(tmp_path):
    run_example(EXAMPLES / "vae.py", cwd=tmp_path)


@pytest.mark.sweep
def test_the_language_model_example_gives_a_plain_loops_weights(tmp_path):
    from transformers import ByT5Tokenizer, GPT2Config, GPT2LMHeadModel

    torch.manual_seed(0)
    config = GPT2Config(vocab_size=384, n_embd=16, n_layer=1, n_head=2, bos_token_id=1, eos_token_id=1)
    GPT2LMHeadModel(config).save_pretrained(tmp_path)
    ByT5Tokenizer().save_pretrained(tmp_path)
    output = run_example(EXAMPLES / "language_model.py", tmp_path, "--lr", "0.03", "--compare", cwd=tmp_path)
    assert float(output.split("plain loop's by ")[1].split()[0]) < 1e-3


@pytest.mark.sweep
def test_torchrun_is_refused_with_the_line_for_mpirun(tmp_path):
    variables = {**environment(), "TORCHELASTIC_RUN_ID": "none", "WORLD_SIZE": "2", "RANK": "0"}
    driver = os.path.join(sys.prefix, "bin", "TrainingDriver")
    result = subprocess.run([driver, "--epochs", "1"], env=variables, cwd=tmp_path, capture_output=True, timeout=120)
    [line] = result.stderr.decode().splitlines()
    assert result.returncode == 2 and "torchrun" in line and line.endswith("mpirun -np 3 TrainingDriver --epochs 1")


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("keywords", "said"), [("epochs=-1", "`epochs` must be"), ("epochs=1", "the model fails on input")]
)
def test_a_refusal_is_printed_once_with_the_line_of_the_script(tmp_path, keywords, said):
    call = f"nnlo.fit(torch.nn.Linear(2, 2), (torch.ones(8, 3), torch.arange(8) % 2), {keywords})"
    (tmp_path / "program.py").write_text(f"import nnlo, torch\n{call}\n")
    result = launch(2, tmp_path / "program.py", cwd=tmp_path)
    assert result.code != 0
    assert [result.stderr.count(text) for text in (said, call, "api.py")] == [1, 1, 0], result
