"""Samples of a generator from the command line: --predict with its noise, and --export."""

import logging
from pathlib import Path

import h5py
import pytest
import torch

from nnlo.cli.predict import write_predictions
from nnlo.cli.training import command
from nnlo.comm.virtual import VirtualWorld
from nnlo.data.prepare import prepare
from nnlo.errors import OptionsError
from nnlo.models import gan, gan3d
from nnlo.resolve.training import build_manager
from nnlo.training.seeds import SeedPurpose, derive_seed

GENERATOR = "--model-params network=generator"
ADVICE = f"the discriminator: for the generator, add {GENERATOR}"
ENERGIES = torch.linspace(0.5, 4, 6)
NET = "--model net.py --weights net.pt"
SEEDING_MODEL = """
import torch

class Noisy(torch.nn.Linear):
    def forward(self, x):
        return torch.randn(len(x), 2)

def get_model(noisy=True):
    model = (Noisy if noisy else torch.nn.Linear)(2, 2)
    torch.manual_seed(5)
    return model
"""
WRONG_EXPORT_INPUTS = """
from nnlo.models.gan import get_datasets, get_optimizer, training_step, validation_step
from nnlo.models.gan import get_model as ring_gan

def get_model():
    return ring_gan()

get_model.export_inputs = lambda model: 3
"""


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch, caplog):
    monkeypatch.setenv("NNLO_DATA", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(gan, "TRAINING_SAMPLES", 128)
    monkeypatch.setattr(gan, "VALIDATION_SAMPLES", 64)
    caplog.set_level(logging.INFO, "nnlo")
    Path("net.py").write_text(SEEDING_MODEL)
    torch.save(torch.nn.Linear(2, 2).state_dict(), "net.pt")
    with h5py.File("in.h5", "w") as file:
        file["features"] = torch.ones(6, 2)
        file["X"] = torch.ones(6, 8, 8, 8, 1)
        file["energy"] = ENERGIES.double()


def predict(line, ranks=1):
    options = command().parse(f"{line} --predict in.h5 --overwrite".split())
    [path] = write_predictions(command(), options, VirtualWorld(ranks) if ranks > 1 else None)
    with h5py.File(path) as file:
        return torch.from_numpy(file["predictions"][:])


def train(line):
    build_manager(command(), command().parse(f"{line} --epochs 1 --trial-name a".split()), None, verbose=False).train()


def list_warnings(caplog):
    return [record.message for record in caplog.records if record.levelno >= logging.WARNING]


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize("name", ["gan", "gan3d"])
def test_the_generator_is_exported_and_sampled_and_the_discriminator_is_named(name, caplog):
    if name == "gan3d":
        prepare("showers", samples=16)
    train(f"--model {name} {GENERATOR} --export torch-export --checkpoint saved")
    model = (gan if name == "gan" else gan3d).get_model().eval()
    model.load_state_dict(torch.load(f"{name}_a_weights.pt"))
    noise = torch.randn(6, model.latent_size, generator=torch.Generator().manual_seed(derive_seed(1, SeedPurpose.RANK)))
    inputs = (noise,) if name == "gan" else (noise, ENERGIES)
    expected = model.generator(*inputs)
    torch.testing.assert_close(torch.export.load(f"{name}_a_model.pt2").module()(*inputs), expected)
    assert not [warning for warning in list_warnings(caplog) if "--export" in warning]
    caplog.clear()
    for weights in (f"--weights {name}_a_weights.pt", "--restore saved"):
        samples = predict(f"--model {name} {weights} {GENERATOR} --features-name energy --seed 1")
        torch.testing.assert_close(samples, expected)
    assert ADVICE not in caplog.text

    verdicts = predict(f"--model {name} --weights {name}_a_weights.pt")
    features = torch.ones(6, 2) if name == "gan" else torch.ones(6, 8, 8, 8, 1)
    torch.testing.assert_close(verdicts, model.discriminator(features))
    assert f"--predict runs {ADVICE}" in caplog.text
    assert not list_warnings(caplog)


@pytest.mark.slow
def test_the_choice_of_the_network_changes_only_the_export(caplog):
    train("--model gan --export torch-export --output plain")
    assert f"--export saves {ADVICE}" in caplog.text
    assert not [warning for warning in list_warnings(caplog) if "--export" in warning]
    assert torch.export.load("plain/gan_a_model.pt2").module()(torch.ones(3, 2)).shape == (3, 1)
    train(f"--model gan {GENERATOR}")
    torch.testing.assert_close(torch.load("gan_a_weights.pt"), torch.load("plain/gan_a_weights.pt"), rtol=0, atol=0)


def test_wrong_inputs_of_a_generator_are_named():
    torch.save(gan.get_model().state_dict(), "gan.pt")
    torch.save(gan3d.get_model().state_dict(), "gan3d.pt")
    with pytest.raises(OptionsError, match="--features-name y/b"):
        predict(f"--model gan3d --weights gan3d.pt {GENERATOR}")
    with pytest.raises(OptionsError, match="network is both, give discriminator or generator"):
        predict("--model gan --weights gan.pt --model-params network=both")
    Path("own.py").write_text(WRONG_EXPORT_INPUTS)
    with pytest.raises(OptionsError, match="export_inputs must return the arguments of forward"):
        train("--model own.py --mode allreduce --export torch-export")


@pytest.mark.parametrize("ranks", [1, 3])
def test_a_given_seed_decides_the_noise_although_the_model_file_seeds(ranks, caplog):
    first, again, other = (predict(f"{NET} --batch 2 --seed {seed}", ranks) for seed in (0, 0, 1))
    assert torch.equal(first, again)
    assert len(torch.cat([first, other]).unique()) == 24
    assert "other jobs draw the same" not in caplog.text


def test_without_a_seed_only_a_model_that_draws_gets_a_line(caplog):
    predict(f"{NET} --model-params noisy=false")
    assert "other jobs draw the same" not in caplog.text
    assert torch.equal(predict(NET), torch.randn(6, 2, generator=torch.Generator().manual_seed(5)))
    assert caplog.text.count("other jobs draw the same") == 1
