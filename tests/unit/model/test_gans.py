"""The two GANs: their networks, steps and figures of merit, and how runs and searches use these."""

from __future__ import annotations

import copy
import math
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from nnlo.cli.training import command
from nnlo.data.prepare import prepare, showers
from nnlo.drivers import OptimizationDriver
from nnlo.errors import OptionsError
from nnlo.models import gan, gan3d
from nnlo.models._shower_error import ShowerError
from nnlo.optimize.config import SearchConfig
from nnlo.resolve.training import ResolvedConfig, build_manager


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.setenv("NNLO_DATA", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(gan, "TRAINING_SAMPLES", 256)
    monkeypatch.setattr(gan, "VALIDATION_SAMPLES", 64)
    torch.manual_seed(0)


def shower_batch(count, size=6):
    arrays = {name: torch.from_numpy(array) for name, array in showers.Showers(count, size, 0).arrays(0, count).items()}
    return arrays["X"], [arrays[f"y/{name}"] for name in "abc"]


def measure(metric, *batches):
    metric.reset()
    for output, labels in batches:
        metric.update(output, labels)
    return float(metric.compute())


def manager_of(line):
    return build_manager(command(), command().parse(line.split()), None, verbose=False)


def test_the_figures_of_the_ring():
    real, other = (gan.sample_ring(4000, seed)[0] for seed in (0, 1))
    collapsed = real[::8].repeat(8, 1)
    assert [measure(gan.Modes(), (fake, other)) for fake in (real, collapsed, 0 * real)] == [8, 1, 0]
    assert measure(gan.SlicedWasserstein(), (real.flip(0), real)) == 0
    assert measure(gan.SlicedWasserstein(), (collapsed, other)) == pytest.approx(1.58, abs=0.06)
    shifted = real + torch.tensor([1.0, 0.0])  # the mean of |cos| is 2 / pi
    assert measure(gan.SlicedWasserstein(), (shifted, real)) == pytest.approx(2 / math.pi, abs=1e-3)


def test_the_shower_error():
    real, (_, energies, _) = shower_batch(30)
    real = real + 1e-4  # so that no cell falls below the threshold, or rises above it
    errors = [measure(ShowerError(), (factor * real, (real, energies))) for factor in (1, 2, 0)]
    assert errors == pytest.approx([0, 1, 2])


def test_the_published_networks():
    model = gan3d.get_model(size=25).eval()
    counts = [sum(map(torch.numel, network.parameters())) for network in (model.generator, model.discriminator)]
    assert counts == [872_808, 73_402]
    with torch.no_grad():
        fake = model.generator(torch.randn(1, 200), torch.ones(1))
        assert fake.shape == (1, 25, 25, 25, 1) and model(fake)[0, 2] == pytest.approx(float(fake.sum()), rel=1e-4)


@pytest.mark.parametrize("size", [4, 7])
def test_the_three_heads(size):
    model = gan3d.get_model(size=size)
    for parameter in (*model.discriminator.classification.parameters(), *model.discriminator.energy.parameters()):
        torch.nn.init.zeros_(parameter)
    real, energies, sums = model.unpack(shower_batch(3, size))
    losses = model.losses(True, real, energies, 2 * sums)
    assert losses.tolist() == pytest.approx([2 * math.log(2) + 10 + 5, math.log(2), 100, 50], rel=1e-5)
    losses[3].backward()
    assert not any(parameter.grad.any() for parameter in model.discriminator.parameters())
    assert model.generate(real)[0].shape == real.shape


def test_each_step_changes_one_network_buffers_included():
    model = gan3d.get_model(size=6, latent_size=4)
    model.discriminator.layers.insert(2, torch.nn.BatchNorm3d(16))  # as the published one has
    states = [copy.deepcopy(model.state_dict())]
    optimizers = gan3d.get_optimizer(model)
    for optimizer in optimizers:
        optimizer.register_step_post_hook(lambda *_: states.append(copy.deepcopy(model.state_dict())))
    gan3d.training_step(model, shower_batch(4), optimizers)
    changed = [
        {name.split(".")[0] for name in after if not torch.equal(before[name], after[name])}
        for before, after in pairwise(states)
    ]
    assert changed == [{"discriminator"}, {"discriminator"}, {"generator"}, {"generator"}]
    assert all(module.training for module in model.modules())


@pytest.mark.parametrize("model", ["gan", "gan3d"])
@pytest.mark.slow
def test_validation_does_not_depend_on_the_batch_size(model):
    prepare("showers", size=6, samples=80)
    small, large = (manager_of(f"--model {model} --batch {batch}").evaluate() for batch in (7, 100))
    assert small == pytest.approx(large, rel=1e-4)


@pytest.mark.slow
def test_rules_know_the_figures_and_the_run_draws():
    flags = "--model gan --epochs 3 --trial-name t --save-best val_modes --target-metric val_sliced_wasserstein,<,9"
    history = manager_of(flags).train()
    assert history["outcome"] == "stopped"
    assert history["arguments"]["metric_modes"] == {"modes": "max", "sliced_wasserstein": "min", "d_loss": None}
    assert Path("gan_t_samples.png").exists() and Path("gan_t_best.pt").exists()
    with pytest.raises(OptionsError, match="better when it is larger"):
        manager_of("--model gan --early-stopping val_modes,<,2").train()


def test_the_size_comes_from_the_files_or_the_line_says_which():
    prepare("showers", size=6, samples=8)
    manager = manager_of("--model gan3d")
    manager.close()
    assert manager.job.builder.params == {"size": 6}
    with pytest.raises(OptionsError, match="give --model-params size=6"):
        manager_of("--model gan3d --model-params size=8").train()


def test_flags_of_nnlo():
    def algo(line):
        return ResolvedConfig.of(command(), command().parse(line.split())).algo()

    replaced = algo("--model gan --loss dummy --tf --mode easgd --worker-optimizer rmsprop")
    assert replaced.algorithm.worker_optimizer.settings == {"lr": 1e-3}
    assert algo("--model gan --optimizer rmsprop --lr 0.5").optimizer.settings == {"lr": 0.5}
    assert algo("--model gan").optimizer.settings == {}
    with pytest.raises(OptionsError, match="unknown loss 'dummy'"):
        algo("--model mlp --data digits --loss dummy")


def test_searches_go_by_the_figures():
    def objective(line):
        parser = OptimizationDriver.command()
        return str(SearchConfig(parser, parser.parse(line.split()), SimpleNamespace(size=3)).objective)

    prepare("showers", samples=8)
    assert objective("--example gan") == "val_sliced_wasserstein,min"
    assert objective("--model gan3d") == "val_shower_error,min"
    assert objective("--model gan --figure-of-merit val_modes") == "val_modes,max"
    for figure, said in (("val_modes,min", "looks for the worst"), ("val_loss", "search by val_sliced_wasserstein")):
        with pytest.raises(OptionsError, match=said):
            objective(f"--model gan --figure-of-merit {figure}")


@pytest.mark.parametrize("module", [gan, gan3d])
@pytest.mark.slow
def test_every_end_of_the_search_space_builds(module):
    for dimension in module.get_model.parameter_range():
        for end in dimension.bounds:
            assert len(module.get_optimizer(module.get_model(**{dimension.name: end}))) == 2
