"""A program for three ranks, whose host has three stand-ins: each rank stays on the one of its training."""

from unittest.mock import patch

import nnlo
from nnlo.manager import devices
from tests.support import standin
from tests.support.loops import batches, dataset, momentum_sgd, network, running, train

DATA = dataset().tensors[:2]


def find_device(call, *arguments, **options):
    """The device that `call` assigns to this rank."""
    assign = devices.assign_devices
    assigned = set()

    async def note(transport, *arguments, **keywords):
        assignment = await assign(transport, *arguments, **keywords)
        assigned.add(assignment.devices[transport.rank])
        return assignment

    with patch.object(devices, "assign_devices", note), patch("nnlo.prediction.predictor.assign_devices", note):
        call(*arguments, **options)
    [device] = assigned
    return device


def fit(**options):
    nnlo.fit(network(), DATA, epochs=1, batch=15, verbose=False, **options)


def loop(**options):
    with running(**options) as run:
        train(run, network(), batches(15), momentum_sgd)


def main():
    for training, options in [(fit, {}), (fit, {"split_batches": True, "max_gpus": 2}), (loop, {"mode": "downpour"})]:
        trained = find_device(training, **options)
        for call in (nnlo.predict, nnlo.evaluate):
            assert find_device(call, network(), DATA, batch=15) == trained, (call, options)
            assert find_device(call, network(), DATA, batch=15, max_gpus=1) == standin.DEVICE


if __name__ == "__main__":
    main()
