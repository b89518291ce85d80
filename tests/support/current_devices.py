"""A program for two ranks and two stand-ins: a call with a model on a device leaves the current device as it was."""

import pytest
import torch

import nnlo
from nnlo.errors import NnloError
from tests.support import standin
from tests.support.loops import batches, dataset, momentum_sgd, network, running, train

KIND = torch.device(standin.DEVICE).type
X, Y = dataset().tensors[:2]


def fit(model, **options):
    nnlo.fit(model, (X, Y), epochs=1, batch=16, verbose=False, **options)


def refuse(model):
    """The ranks have taken their devices by then, but not the model."""
    with pytest.raises(NnloError, match=r"missing\.h5"):
        nnlo.fit(model, "missing.h5", epochs=1, split_batches=True, verbose=False)


def loop(model):
    with running() as run:
        train(run, model, batches(16), momentum_sgd)


CALLS = {
    "split batches": lambda model: fit(model, split_batches=True),
    "parameter server": lambda model: fit(model, mode="downpour"),
    "evaluate": lambda model: nnlo.evaluate(model, (X, Y), batch=16),
    "predict": lambda model: nnlo.predict(model, X, batch=16),
    "refusal": refuse,
    "loop": loop,
}


def main():
    for name, call in CALLS.items():
        for home in range(2):
            torch.accelerator.set_device_index(home)
            model = network().to(KIND)
            call(model)
            assert next(model.parameters()).device.index == torch.accelerator.current_device_index(), (name, home)
            model(X.to(KIND))

    baseline = network().to(f"{KIND}:0")
    with running() as run:
        for name in ("evaluate", "predict"):
            CALLS[name](baseline)
            assert torch.accelerator.current_device_index() == run.device.index, name
        train(run, network(), batches(16), momentum_sgd)

    torch.accelerator.set_device_index(0)
    fit(network(), split_batches=True)
    assert torch.accelerator.current_device_index() == nnlo.rank(), "a model of the CPU leaves the rank its device"


if __name__ == "__main__":
    main()
