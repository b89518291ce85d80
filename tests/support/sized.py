"""Sentences and graphs of unequal size, and models for them that do not depend on their padding."""

import copy

import torch
import torch.nn.functional as F
from torch import nn
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader

import nnlo

SAMPLES = 41
BATCH = 12
EPOCHS = 2


def draw_sizes(count=SAMPLES):
    sizes = torch.empty(count).log_normal_(1.5, 1, generator=torch.Generator().manual_seed(0))
    return (2 + sizes).int().tolist()


class Task:
    """A dataset, its `collate`, a model and a loss, in float64."""

    sizes = draw_sizes()

    def __init__(self):
        torch.manual_seed(0)
        self.samples = [self.draw_sample(size) for size in self.sizes]
        self.model = self.build_model().double()

    def load(self, **options):
        generator = torch.Generator().manual_seed(1)
        return DataLoader(self.samples, BATCH, shuffle=True, generator=generator, collate_fn=self.collate, **options)

    def make_optimizer(self, model):
        return torch.optim.SGD(model.parameters(), 0.05, momentum=0.5)

    def train_plainly(self):
        model = copy.deepcopy(self.model)
        optimizer = self.make_optimizer(model)
        loader = self.load()
        for _ in range(EPOCHS):
            for batch in loader:
                optimizer.zero_grad()
                self.step(model, batch)["loss"].backward()
                optimizer.step()
        return model.state_dict()

    def train_by_fit(self, comm, processes=0, **options):
        model = copy.deepcopy(self.model)
        options = {"split_batches": True, "sample_sizes": self.sizes, "epochs": EPOCHS, "verbose": False} | options
        loader = self.load(num_workers=processes)
        nnlo.fit(model, loader, step=self.step, optimizer=self.make_optimizer, comm=comm, **options)
        return model.state_dict()

    def train_by_loop(self, run, processes=0):
        model = copy.deepcopy(self.model)
        objects = model, self.make_optimizer(model), self.load(num_workers=processes)
        model, optimizer, loader = run.prepare(*objects, sample_sizes=self.sizes)
        for _ in run.epochs(EPOCHS):
            for batch in loader:
                optimizer.zero_grad()
                result = self.step(model, batch)
                run.backward(result["loss"], samples=result.get("samples"))
                optimizer.step()
        return model.state_dict()


class _Tagger(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(20, 8)
        self.encoder = nn.TransformerEncoderLayer(8, 2, 16, dropout=0.0, batch_first=True)
        self.head = nn.Linear(8, 3)

    def forward(self, tokens):
        return self.head(self.encoder(self.embedding(tokens), src_key_padding_mask=tokens == 0))


class Sentences(Task):
    """A masked transformer, whose loss is a mean over the real tokens."""

    build_model = _Tagger

    def draw_sample(self, size):
        return torch.randint(1, 20, (size,))

    def collate(self, samples):
        tokens = pad_sequence(samples, batch_first=True)
        return tokens, (tokens % 3).masked_fill(tokens == 0, -100)

    def step(self, model, batch):
        tokens, tags = batch
        return {"loss": F.cross_entropy(model(tokens).transpose(1, 2), tags), "samples": (tags >= 0).sum()}


class _GraphNetwork(nn.Module):
    def __init__(self):
        super().__init__()
        self.message = nn.Linear(3, 6)
        self.norm = nn.SyncBatchNorm(6)
        self.head = nn.Linear(6, 1)

    def forward(self, nodes, edges, owners):
        messages = self.message(nodes).tanh()
        hidden = messages.index_add(0, edges[1], messages[edges[0]])
        pooled = hidden.new_zeros(int(owners.max()) + 1, 6).index_add(0, owners, hidden)
        return self.head(self.norm(pooled)).squeeze(-1)


class Graphs(Task):
    """A graph network on joined graphs, with BatchNorm over the graphs and a gathered loss that is no mean."""

    build_model = _GraphNetwork

    def draw_sample(self, size):
        return torch.randn(size, 3, dtype=torch.float64), torch.randint(size, (2, 2 * size))

    def collate(self, samples):
        counts = torch.tensor([len(nodes) for nodes, _ in samples])
        offsets = counts.cumsum(0) - counts
        return {
            "nodes": torch.cat([nodes for nodes, _ in samples]),
            "edges": torch.cat([edges + offset for (_, edges), offset in zip(samples, offsets, strict=True)], 1),
            "owners": torch.repeat_interleave(counts),
            "y": torch.stack([nodes.mean() for nodes, _ in samples]),
        }

    def step(self, model, batch):
        output, y = nnlo.gather((model(batch["nodes"], batch["edges"], batch["owners"]), batch["y"]))
        return {"loss": (output - y).norm()}
