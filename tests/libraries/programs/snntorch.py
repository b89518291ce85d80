"""A spiking network, whose neurons keep a potential for each sample of the batch."""

import snntorch
import torch

from tests.libraries.harness import BATCH, fit, make_samples, measure


class Network(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.synapses = torch.nn.Linear(6, 8)
        self.neurons = snntorch.Leaky(beta=0.9, learn_beta=True)
        self.head = torch.nn.Linear(8, 2)

    def forward(self, x):
        potential = self.neurons.reset_mem()
        spikes = []
        for current in self.synapses(x).unbind(1):
            fired, potential = self.neurons(current, potential)
            spikes.append(fired)
        return self.head(torch.stack(spikes).mean(0))


def train(**options):
    return fit(Network(), make_samples(4, 6), batch=BATCH, **options)


measure("snntorch", train)
