"""For mpirun -np 2: a model runs a BatchNorm layer on a stream of its own. The stand-in fails on a missing wait."""

import torch
from torch import nn

import nnlo
from tests.support import loops
from tests.support.standin import DEVICE


class OnOwnStream(nn.BatchNorm1d):
    def forward(self, x):
        if x.is_cpu:
            return super().forward(x)
        module = torch.get_device_module(x.device)
        stream = module.Stream()
        stream.wait_stream(module.current_stream())
        with module.stream(stream):
            output = super().forward(x)
        module.current_stream().wait_stream(stream)
        return output


if __name__ == "__main__":
    loader = loops.batches(8, 32)
    plain, model = (loops.network(OnOwnStream(8)) for _ in range(2))
    loops.train(loops.Alone(), plain, loader)
    options = {
        "optimizer": loops.momentum_sgd,
        "scheduler": loops.halving,
        "step": loops.classify,
        "collective_backend": "torch",
    }
    nnlo.fit(model, loader, epochs=2, device=DEVICE, master_trains=True, verbose=False, **options)
    loops.assert_close(model.state_dict(), plain.state_dict())
