"""After `torch.set_default_device`, scripts that name no device train as in plain torch."""

import pytest
import torch
from torch.overrides import TorchFunctionMode
from torch.utils.data import DataLoader, IterableDataset, Subset, TensorDataset, default_collate

import nnlo
from nnlo.data.datasets import generators
from tests.support import loops, pinn
from tests.support.device_jobs import launch_on_devices
from tests.support.torchscript import EXPORT_ENDING, EXPORT_FORMAT, load_exported


@pytest.fixture(autouse=True)
def _default_device(device):
    torch.set_default_device(device)
    yield
    torch.set_default_device(None)


@pytest.fixture
def generator_class(device, monkeypatch):
    """A generator that only the device's tensors can use. The stand-in's own would also serve the CPU's."""
    if device.type != "standin":
        yield torch.Generator
        return

    class Generator(torch._C.Generator):
        def __new__(cls, place):
            assert place == device
            return super().__new__(cls)

    class Draws(TorchFunctionMode):
        def __torch_function__(self, func, types, args=(), kwargs=None):
            if not isinstance((kwargs or {}).get("generator"), Generator):
                return func(*args, **kwargs or {})
            if func is torch.Tensor.random_:
                assert args[0].device == device
                return args[0].copy_(func(args[0].cpu(), **kwargs))
            assert torch.empty(0).device == device
            return func(*args, **kwargs | {"device": "cpu"}).to(device)

    Generator.device = device
    monkeypatch.setattr(generators, "Generator", Generator)
    with Draws():
        yield Generator


def fit(data, **options):
    model = pinn.Solution()
    nnlo.fit(model, data, step=pinn.residual, optimizer=loops.adamw, epochs=2, verbose=False, **options)
    return model


def train(way, loader, **options):
    if way == "fit":
        return fit(loader, split_batches=True, **options)
    with loops.running(split_batches=True, **options) as run:
        return pinn.train(run, loader)


@pytest.mark.parametrize(("optimizer", "mode"), [(loops.adamw, "downpour"), (pinn.lbfgs, "allreduce")])
def test_a_fit_validates_resumes_and_predicts(optimizer, mode, tmp_path):
    pinn.check_resumed_fit(None, tmp_path, optimizer, mode=mode)


def test_a_loop_resumes(tmp_path):
    pinn.check_resumed_loop(None, tmp_path, pinn.lbfgs)


def test_a_search():
    options = {"step": pinn.residual, "optimizer": "sgd", "batch": pinn.POINTS, "epochs": 2, "verbose": False}
    result = nnlo.search(pinn.Solution, {"lr": [0.01, 0.1]}, pinn.grid(), pinn.Points(), trials=2, **options)
    pinn.assert_same_weights(result.best_model, pinn.train(loops.Alone(), [pinn.grid()], loops.plain_sgd))


@pytest.mark.filterwarnings("ignore:`torch.jit.load` is deprecated")
def test_the_exported_model_is_for_the_cpu(tmp_path):
    model = fit(pinn.grid(), output=tmp_path, export=EXPORT_FORMAT)
    x, _ = pinn.grid()
    (path,) = tmp_path.glob(f"*{EXPORT_ENDING}")
    torch.testing.assert_close(load_exported(path)(x.cpu()), model(x).cpu())


def test_the_default_follows_a_fit_to_another_device(device):
    model = fit(tuple(part.cpu() for part in pinn.grid()), batch=pinn.POINTS, device="cpu")
    assert torch.get_default_device() == device
    pinn.assert_same_weights(model, pinn.train(loops.Alone(), [pinn.grid()]))


@pytest.mark.parametrize("way", ["fit", "loop"])
def test_a_generator_and_indices_on_the_device_choose_the_samples(way, device, generator_class):
    def make_loader():
        subset = Subset(TensorDataset(*pinn.grid()), torch.arange(2, pinn.POINTS))
        return DataLoader(subset, pinn.BATCH, shuffle=True, generator=generator_class(device).manual_seed(3))

    pinn.assert_same_weights(train(way, make_loader()), pinn.train(loops.Alone(), make_loader()))


@pytest.mark.parametrize("collate_fn", [None, lambda samples: default_collate(samples)])
def test_the_points_may_require_a_gradient(collate_fn):
    x, u = pinn.grid()
    loader = DataLoader(TensorDataset(x.requires_grad_(), u), pinn.BATCH, collate_fn=collate_fn)
    pinn.assert_same_weights(train("fit", loader), pinn.train(loops.Alone(), loader))


def test_a_validation_takes_derivatives_by_points_that_require_a_gradient():
    def slope(model, batch):
        return torch.autograd.grad(model(batch[0]).sum(), batch[0], create_graph=True)[0].square().mean()

    model = pinn.Solution()
    x = pinn.grid()[0].requires_grad_()
    history = nnlo.fit(model, (x,), (x.cpu(),), step=slope, epochs=1, verbose=False)
    assert history["epochs"][0]["val_loss"] == pytest.approx(slope(model, [x]).item())


def test_a_server_decodes_on_the_host():
    model = fit(pinn.grid(), batch=pinn.POINTS, compress="topk:ratio=1")
    pinn.assert_same_weights(model, pinn.train(loops.Alone(), [pinn.grid()]))


def test_a_loader_may_start_with_its_first_batch():
    class Doubling(DataLoader):
        def __iter__(self):
            for x, u in super().__iter__():
                yield x * torch.tensor([2.0]), u

    loader = Doubling(pinn.Points(), pinn.BATCH)
    pinn.assert_same_weights(train("loop", loader), pinn.train(loops.Alone(), loader))


@pytest.mark.parametrize("way", ["fit", "loop"])
def test_a_stream_draws_new_points_for_each_batch(way):
    passes = []

    class Collocation(IterableDataset):
        def __iter__(self):
            drawn = []
            for _ in range(3):
                x = torch.rand(4, 1)
                drawn.append(x.sum().item())
                yield x, x.exp()
            passes.append(drawn)

    train(way, DataLoader(Collocation(), batch_size=None), batch=4)
    assert {len(set(drawn)) for drawn in passes} == {3}


@pytest.mark.slow
def test_three_ranks(device):
    if device.type != "standin" and torch.accelerator.device_count() < 3:
        pytest.skip("needs three devices")
    result = launch_on_devices(3, "-m", "tests.support.pinn", device.type, timeout=100)
    assert result.code == 0, result
