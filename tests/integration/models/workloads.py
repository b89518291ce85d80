"""Tiny models of the kinds that people train, each with its samples and its loss as a plain loop computes it."""

from __future__ import annotations

import copy
import warnings
from collections.abc import Callable
from dataclasses import dataclass, field

import torch
import torch.nn.functional as F
from torch import nn
from torch.ao import quantization
from torch.nn.utils.rnn import pack_sequence, pad_sequence
from torch.utils.data import default_collate

SAMPLES = 16
WORDS = 11


def sgd(model):
    return torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.5, weight_decay=0.01)


def classify(model, batch):
    x, y = batch
    return F.cross_entropy(model(x), y)


@dataclass
class Workload:
    """`loss` is for the plain loop, `arguments` for fit. With `has_batch_norm`, workers normalize their own samples.

    `wrap` gives what a first run trains in the place of the model, with which a second run then resumes.
    """

    model: nn.Module
    samples: list
    loss: Callable = classify
    collate: Callable = default_collate
    optimizer: Callable = sgd
    arguments: dict = field(default_factory=lambda: {"loss": nn.CrossEntropyLoss()})
    has_batch_norm: bool = False
    wrap: Callable = lambda model: model


def labelled(*shape):
    x = torch.randn(SAMPLES, *shape)
    return list(zip(x, x.flatten(1)[:, :3].argmax(1), strict=True))


def sentences():
    return [torch.randint(1, WORDS, (3 + row % 4,)) for row in range(SAMPLES)]


def pad_sentences(rows):
    ids = pad_sequence(rows, batch_first=True)
    return {"input_ids": ids, "attention_mask": (ids > 0).long(), "labels": ids.masked_fill(ids == 0, -100)}


def causal_lm():
    from transformers import LlamaConfig, LlamaForCausalLM

    sizes = {"hidden_size": 8, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    model = LlamaForCausalLM(LlamaConfig(vocab_size=WORDS, tie_word_embeddings=True, initializer_range=0.3, **sizes))
    return Workload(model, sentences(), lambda model, batch: model(**batch).loss, pad_sentences, arguments={})


def lora():
    from peft import LoraConfig, get_peft_model

    workload = causal_lm()
    config = LoraConfig(r=2, target_modules=["q_proj", "v_proj"], task_type="CAUSAL_LM")
    workload.model = get_peft_model(workload.model, config)
    return workload


class ResNet(nn.Module):
    def __init__(self):
        super().__init__()
        self.stem = nn.Sequential(nn.Conv2d(1, 4, 3, padding=1, bias=False), nn.BatchNorm2d(4), nn.ReLU())
        self.block = nn.Sequential(nn.Conv2d(4, 4, 3, padding=1, bias=False), nn.BatchNorm2d(4))
        self.head = nn.Linear(64, 3)

    def forward(self, x):
        x = self.stem(x)
        return self.head(F.relu(x + self.block(x)).flatten(1))


def resnet():
    return Workload(ResNet(), labelled(1, 4, 4), has_batch_norm=True)


class MaskedTransformer(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(WORDS, 8)
        self.layer = nn.TransformerEncoderLayer(8, 2, 16, dropout=0.0, batch_first=True)
        self.head = nn.Linear(8, WORDS)
        self.register_buffer("mask", nn.Transformer.generate_square_subsequent_mask(5))

    def forward(self, ids):
        return self.head(self.layer(self.embedding(ids), self.mask)).transpose(1, 2)


def masked_transformer():
    return Workload(MaskedTransformer(), [(row[:-1], row[1:]) for row in torch.randint(WORDS, (SAMPLES, 6))])


class PackedLSTM(nn.Module):
    def __init__(self):
        super().__init__()
        self.lstm = nn.LSTM(2, 4)
        self.head = nn.Linear(4, 3)

    def forward(self, packed):
        return self.head(self.lstm(packed)[1][0][-1])


def pack(samples):
    return pack_sequence([x for x, _ in samples], enforce_sorted=False), torch.tensor([y for _, y in samples])


def packed_lstm():
    return Workload(PackedLSTM(), [(torch.randn(2 + row % 3, 2), row % 5 // 3) for row in range(SAMPLES)], collate=pack)


def vae_step(model, batch):
    mean, log_variance = model["encoder"](batch["x"]).chunk(2, dim=1)
    decoded = model["decoder"](mean + batch["noise"] * (log_variance / 2).exp())
    divergence = (mean**2 + log_variance.exp() - 1 - log_variance).sum(1).mean() / 2
    return {"loss": F.mse_loss(decoded, batch["x"]) + divergence, "kl": divergence}


def vae():
    """The noise comes with the samples, so that the plain loop has the same."""
    model = nn.ModuleDict({"encoder": nn.Linear(6, 4), "decoder": nn.Linear(2, 6)})
    samples = [{"x": torch.randn(6), "noise": torch.randn(2)} for _ in range(SAMPLES)]
    return Workload(model, samples, lambda model, batch: vae_step(model, batch)["loss"], arguments={"step": vae_step})


class Experts(nn.Module):
    """Each sample goes to one expert; there are so many that most batches leave some without a gradient."""

    def __init__(self):
        super().__init__()
        self.router = nn.Linear(6, 8)
        self.experts = nn.ModuleList(nn.Linear(6, 3) for _ in range(8))

    def forward(self, x):
        gates, chosen = self.router(x).softmax(1).max(1)
        return torch.stack([gate * self.experts[k](row) for gate, k, row in zip(gates, chosen, x, strict=True)])


def experts():
    return Workload(Experts(), labelled(6), optimizer=lambda model: torch.optim.AdamW(model.parameters(), lr=0.01))


class MeanTeacher(nn.Module):
    def __init__(self):
        super().__init__()
        self.student = nn.Linear(6, 3)
        self.teacher = copy.deepcopy(self.student).requires_grad_(False)

    def forward(self, x):
        with torch.no_grad():
            if self.training:
                for average, parameter in zip(self.teacher.parameters(), self.student.parameters(), strict=True):
                    average.lerp_(parameter, 0.3)
            target = self.teacher(x)
        return self.student(x), target


def teacher_step(model, batch):
    x, y = batch
    student, teacher = model(x)
    return F.cross_entropy(student, y) + F.mse_loss(student, teacher)


def mean_teacher():
    return Workload(MeanTeacher(), labelled(6), teacher_step, arguments={"step": teacher_step})


class GraphBatch:
    """Graphs joined into one, as in PyTorch Geometric."""

    def __init__(self, graphs):
        self.num_graphs = len(graphs)
        self.x = torch.cat([nodes for nodes, _ in graphs])
        self.adjacency = torch.block_diag(*(torch.eye(len(nodes)).roll(1, 0) for nodes, _ in graphs))
        self.graph_of_node = torch.cat([torch.full((len(nodes),), k) for k, (nodes, _) in enumerate(graphs)])
        self.y = torch.tensor([label for _, label in graphs])

    def to(self, device):
        for name in ("x", "adjacency", "graph_of_node", "y"):
            setattr(self, name, getattr(self, name).to(device))
        return self


class GraphNetwork(nn.Module):
    def __init__(self):
        super().__init__()
        self.message = nn.Linear(2, 4)
        self.head = nn.Linear(4, 3)

    def forward(self, graphs):
        nodes = self.message(graphs.x + graphs.adjacency @ graphs.x).tanh()
        return self.head(nodes.new_zeros(graphs.num_graphs, 4).index_add(0, graphs.graph_of_node, nodes))


def graph_batch():
    graphs = [(torch.randn(2 + row % 4, 2), row % 5 // 3) for row in range(SAMPLES)]
    return Workload(GraphNetwork(), graphs, lambda model, batch: F.cross_entropy(model(batch), batch.y), GraphBatch)


class LazyLinear(nn.LazyLinear):
    """Its first weights do not depend on the global generator, so that the plain loop has the same."""

    def reset_parameters(self):
        if not self.has_uninitialized_params() and self.in_features:
            generator = torch.Generator().manual_seed(self.in_features)
            for parameter in self.parameters():
                parameter.copy_(torch.randn(parameter.shape, generator=generator, device="cpu") / 3)


def lazy():
    return Workload(nn.Sequential(LazyLinear(5), nn.Tanh(), LazyLinear(3)), labelled(6))


class Adapter(nn.Module):
    """Saves only its adapter, in half precision, and a count of passes; and takes no further arguments."""

    def __init__(self):
        super().__init__()
        self.base = nn.Linear(6, 3).requires_grad_(False)
        self.adapter = nn.Linear(6, 3)
        self.shift = nn.Parameter(torch.randn(3))
        self.warmth = 0.0

    def forward(self, x):
        if self.training:
            self.warmth += 0.1
        return self.base(x) + self.warmth * self.adapter(x) + self.shift

    def state_dict(self):
        return {name: value.half() for name, value in self.adapter.state_dict().items()} | {"warmth": self.warmth}

    def load_state_dict(self, state):
        self.warmth = state.pop("warmth")
        self.adapter.load_state_dict(state)


def own_state_dict():
    return Workload(Adapter(), labelled(6))


class Sparse(nn.Module):
    """Has a sparse buffer, a sparse frozen parameter and sparse gradients."""

    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(WORDS, 3, sparse=True)
        self.register_buffer("edges", torch.eye(3).roll(1, 0).to_sparse())
        self.mixing = nn.Parameter(torch.randn(3, 3).triu().to_sparse(), requires_grad=False)

    def forward(self, ids):
        return torch.sparse.mm(self.mixing, torch.sparse.mm(self.edges, self.embedding(ids).mean(1).T)).T


def sparse():
    samples = [(row, row[0] % 3) for row in torch.randint(WORDS, (SAMPLES, 2))]
    return Workload(Sparse(), samples, optimizer=lambda model: torch.optim.SGD(model.embedding.parameters(), 0.1, 0.5))


def prepare_qat(model, activation=None):
    """Prepare for quantisation-aware training. The observers of weights resize their buffers in the first pass."""
    with warnings.catch_warnings(action="ignore"):
        default = quantization.get_default_qat_qconfig("qnnpack")
        weight = quantization.default_fused_per_channel_wt_fake_quant
        model.qconfig = quantization.QConfig(activation or default.activation, weight)
        return quantization.prepare_qat(model)


def quantised():
    """Only the weights, since each worker would observe the activations of its own samples."""
    return Workload(prepare_qat(nn.Sequential(nn.Linear(6, 5), nn.Tanh(), nn.Linear(5, 3)), nn.Identity), labelled(6))


def compile_twice(model):
    model[0] = torch.compile(model[0], backend="eager")
    return torch.compile(model, backend="eager")


def compiled():
    return Workload(nn.Sequential(nn.Linear(6, 5), nn.Tanh(), nn.Linear(5, 3)), labelled(6), wrap=compile_twice)


TABLE = [
    *(causal_lm, lora, resnet, masked_transformer, packed_lstm, vae, experts, mean_teacher, graph_batch),
    *(lazy, own_state_dict, sparse, quantised, compiled),
]
