"""An equivariant network that maps two vectors to their cross product."""

import torch
from e3nn import o3

from tests.libraries.harness import BATCH, fit, make_samples, measure


class Network(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.mix = o3.Linear("2x1o", "2x1o")
        self.product = o3.FullyConnectedTensorProduct("2x1o", "2x1o", "1x1e")

    def forward(self, vectors):
        return self.product(self.mix(vectors), vectors)


def train(**options):
    x, _ = make_samples()
    y = torch.linalg.cross(x[:, :3], x[:, 3:])
    return fit(Network(), (x, y), loss=torch.nn.MSELoss(), batch=BATCH, **options)


measure("e3nn", train)
