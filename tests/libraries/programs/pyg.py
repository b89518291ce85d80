"""Classifies small graphs of unequal size with PyTorch Geometric."""

import torch
from torch_geometric.data import Data
from torch_geometric.loader import DataLoader
from torch_geometric.nn import GCNConv, global_mean_pool

from tests.libraries.harness import BATCH, fit, make_samples, measure


class Network(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.convolution = GCNConv(6, 8)
        self.head = torch.nn.Linear(8, 2)

    def forward(self, graphs):
        nodes = self.convolution(graphs.x, graphs.edge_index).tanh()
        return self.head(global_mean_pool(nodes, graphs.batch))


def train(**options):
    graphs = []
    for index, (x, y) in enumerate(zip(*make_samples(5, 6), strict=True)):
        nodes = 3 + index % 3
        graphs.append(Data(x=x[:nodes], edge_index=torch.randint(nodes, (2, 7)), y=y))
    return fit(Network(), DataLoader(graphs, batch_size=BATCH, shuffle=True), **options)


measure("PyG (torch_geometric), batches of graphs", train)
