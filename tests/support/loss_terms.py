"""Terms of losses with all kinds of divisors, data on which those differ between parts, and a plain loop for them."""

import random
from functools import partial
from types import SimpleNamespace

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, TensorDataset

BATCH = 16
CLASS_WEIGHTS = torch.tensor([1.0, 3.0, 10.0], dtype=torch.float64)


class Heads(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.body = nn.Sequential(nn.Linear(5, 8), nn.Tanh(), nn.Linear(8, 3))
        self.log_variances = nn.Parameter(torch.tensor([0.1, -0.2]))
        self.double()

    def forward(self, x):
        return self.body(x)


def make_loader(seed=0, size=BATCH):
    """45 samples. The first batch has all its labels, and the second has none in the last of three parts."""
    generator = torch.Generator().manual_seed(seed)
    x = torch.randn(45, 5, dtype=torch.float64, generator=generator)
    known = torch.rand(45, generator=generator) < 0.6
    known[:BATCH] = True
    known[BATCH + 11 : 2 * BATCH] = False
    known[2 * BATCH :] = torch.tensor([1, 1, 1, 0, 0, 1, 0, 1, 1, 1, 1, 1, 0], dtype=torch.bool)  # three in each part
    return DataLoader(TensorDataset(x, known), size)


def look(model, batch):
    """What the terms are made of."""
    x, known = batch
    output, classes, target = model(x), x[:, :3].argmax(1), x[:, 2:]
    return SimpleNamespace(
        model=model, x=x, known=known, output=output, classes=classes, target=target, mask=known[:, None].double(),
        labels=classes.masked_fill(~known, -100), errors=(output - target) ** 2, weights=x[:, 0].abs() + 0.1,
    )  # fmt: skip


def _each_sample(v):
    return [
        F.mse_loss(row[: 1 + number], target[: 1 + number])
        for row, target, number in zip(v.output, v.target, v.classes, strict=True)
    ]


def _fill_slots(*terms):
    slots = terms[0].new_zeros(len(terms))
    for place, term in enumerate(terms):
        slots[place] += term
    return slots


def _two_tasks(v):
    return torch.stack([F.cross_entropy(v.output, v.labels), F.mse_loss(v.output, v.target)])


def _two_quotients(v, count):
    return (v.errors * v.mask / count + v.errors.sqrt() * v.mask / count).sum()


def _chunks(v, term):
    return sum(term(*chunk) for chunk in zip(v.output.split(5), v.target.split(5), v.labels.split(5), strict=True))


def _heads(v, term):
    return sum(term(v.classes == head, head) for head in v.classes.unique().tolist())


def _cross_entropy_over_chunks(v):
    count = v.known.sum().clamp(min=1)
    return _chunks(v, lambda output, _, labels: F.cross_entropy(output, labels, reduction="sum") / count)


def _checkpointed_chunks(v):
    def compute(output, target, labels):
        return F.mse_loss(output * (labels[:, None] + 200), target, reduction="sum") * 1e-5

    return _chunks(v, partial(checkpoint, compute, use_reentrant=False)) / (v.labels + 200).sum()


#: Means whose divisors are not the samples.
COUNTED = {
    "class weights": lambda v: F.cross_entropy(v.output, v.classes, CLASS_WEIGHTS.to(v.x.device)),
    "ignored labels": lambda v: F.cross_entropy(v.output, v.labels),
    "label smoothing": lambda v: F.cross_entropy(v.output, v.labels, label_smoothing=0.1),
    "indexing": lambda v: v.errors[v.known].mean(),
    "mse of some rows": lambda v: F.mse_loss(v.output[v.known], v.target[v.known]),
    "huber of some inputs": lambda v: F.huber_loss(v.model(v.x[v.known]), v.target[v.known]),
    "mask": lambda v: (v.errors * v.mask).sum() / v.mask.sum(),
    "clamp": lambda v: (v.errors * v.mask).sum() / v.mask.sum().clamp(min=1),
    "hidden mask": lambda v: ((v.output * v.mask - v.target * v.mask) ** 2).sum() / max(1, int(v.known.sum())),
    "where": lambda v: torch.where(v.known[:, None], v.errors, 0).sum() / v.known.sum(),
    "nanmean": lambda v: v.errors.masked_fill(~v.known[:, None], torch.nan).nanmean(),
    "weighted mean": lambda v: (v.errors.mean(1) * v.weights).sum() / v.weights.sum(),
    "mean over a mean": lambda v: (v.errors * v.mask).mean() / v.mask.mean(),
    "divided elements": lambda v: (v.errors * v.mask / v.mask.sum()).sum(),
    "columns first": lambda v: v.errors[v.known].mean(0).sum(),
    "a mask on means": lambda v: (v.errors.mean(1) * v.known).sum() / v.known.sum().clamp(min=1),
    "a dot product": lambda v: v.errors.mean(1) @ v.known.double() / v.known.sum().clamp(min=1),
    "a dot product, mask first": lambda v: v.known.double() @ v.errors.sum(1) / v.known.sum().clamp(min=1),
    "a norm of some rows": lambda v: (v.output - v.target)[v.known].norm() ** 2 / v.known.sum().clamp(min=1),
    "a count with an axis": lambda v: ((v.errors[:, :1] * v.mask).sum(0) / v.mask.sum(0).clamp(min=1)).squeeze(),
    "heads out of a stack": lambda v: sum(_two_tasks(v)),
    "chunks": lambda v: sum(chunk.sum() for chunk in (v.errors * v.mask).split(2)) / v.mask.sum(),
    "stacked heads": lambda v: _two_tasks(v).mean(),
    "learned weights": lambda v: (_two_tasks(v) * (-v.model.log_variances).exp() + v.model.log_variances).sum(),
    "a learned divisor": lambda v: v.errors[v.known].mean() / (2 * v.model.log_variances[0].exp()),
}  # fmt: skip
#: Forms that are right if the parts count by their samples.
BY_SAMPLES = {
    "mse": lambda v: F.mse_loss(v.output, v.target),
    "soft labels": lambda v: F.cross_entropy(v.output, v.target.softmax(1)),
    "mean of a scalar": lambda v: F.l1_loss(v.output, v.target).mean(),
    "mean of means": lambda v: v.errors.mean(0).mean(),
    "two sums": lambda v: (v.errors.sum() + 0.1 * v.output.exp().sum()) / len(v.x),
    "times the inverse": lambda v: v.errors.sum() * (1 / len(v.x)) / 3,
    "a squared norm": lambda v: (v.output - v.target).norm() ** 2 / len(v.x),
    "norms of rows": lambda v: (v.output - v.target).norm(dim=1).mean(),
    "a product with 1/N": lambda v: (torch.full_like(v.weights, 1 / len(v.x)) @ v.errors).sum() / 4,
    "weights of 1/N": lambda v: (v.errors * (v.weights / len(v.x))[:, None]).sum() / 2,
    "weight decay": lambda v: 0.01 * sum(weights.pow(2).sum() for weights in v.model.parameters()),
    "norms of weights": lambda v: 0.01 * sum(weights.norm() for weights in v.model.parameters()),
    "a root of weights": lambda v: sum(weights.pow(2).mean() for weights in v.model.parameters()).sqrt(),
    "a final squeeze": lambda v: v.errors.mean().reshape(1).squeeze(),
    "margins": lambda v: F.multi_margin_loss(v.output, v.classes) + F.soft_margin_loss(v.output, v.target.sign()),
    "kl": lambda v: F.kl_div(v.output.log_softmax(1), v.target.softmax(1), reduction="batchmean"),
    "cosine": lambda v: 1 - F.cosine_similarity(v.output, v.target).mean(),
    "touched weights": lambda v: F.mse_loss(v.output, v.target) + 0 * v.output.sum(),
    "a stack of samples": lambda v: torch.stack([term.sqrt() for term in _each_sample(v)]).mean(),
}  # fmt: skip
#: These are right as the whole loss. In a sum, the number of their terms, or their factors, differ between the parts.
ALONE = {
    "a term for each sample": lambda v: sum(_each_sample(v)) / len(v.x),
    "a stack of each sample's mean": lambda v: torch.stack(_each_sample(v)).mean(),
    "a root for each sample": lambda v: sum(term.sqrt() for term in _each_sample(v)) / len(v.x),
    "a mean times its share": lambda v: v.errors[v.classes > 0].mean() * (v.classes > 0).double().mean(),
    "guarded": lambda v: v.errors[v.known].mean() if v.known.any() else v.output.sum() * 0,
    "guarded by an empty sum": lambda v: v.errors[v.known].mean() if v.known.any() else v.output[v.known].sum(),
    "a mean times its rows": lambda v: (COUNTED["ignored labels"](v).nan_to_num() * v.known.sum()) / len(v.x),
    "two terms for each sample": lambda v: sum(term.sqrt() + term for term in _each_sample(v)) / (2 * len(v.x)),
    "a stack of two for each": lambda v: torch.stack([row[:end].norm() for row in v.errors for end in (2, 3)]).mean(),
    "slots": lambda v: _fill_slots(v.errors.mean(), F.cross_entropy(v.output, v.classes)).sum(),
    "a dot product of columns": lambda v: v.errors.mean(0) @ CLASS_WEIGHTS.to(v.x.device),
    "a trace": lambda v: torch.trace(v.errors.T @ v.errors) / len(v.x),
    "two quotients in one sum": lambda v: _two_quotients(v, v.mask.sum().clamp(min=1)),
    "weighted columns over a tensor": lambda v: v.errors.mean(0) @ CLASS_WEIGHTS.to(v.x.device) / v.x.new_tensor(14.0),
    "a small constant divisor": lambda v: v.errors.sum() / v.x.new_tensor(0.5) / len(v.x),
    "a constant divisor of 1": lambda v: (v.errors.mean() + sum(one.pow(2).sum() for one in v.model.parameters())) / 1,
    "dice with the factor 0": lambda v: v.errors.mean() + 0 * _dice(v, (0, 1)) + 0.0 * _dice(v, 0),
    "rmse with a tensor of 0": lambda v: COUNTED["mask"](v) + v.x.new_zeros(()) * v.errors.mean().sqrt(),
    "chunks times their shares": lambda v: _chunks(v, lambda a, b, _: F.mse_loss(a, b) * (len(a) / len(v.x))),
    "chunks over the samples": lambda v: _chunks(v, lambda a, b, _: F.mse_loss(a, b, reduction="sum") / len(v.x)),
    "chunks over one count": _cross_entropy_over_chunks,
    "checkpointed chunks": _checkpointed_chunks,
    "heads times their shares": lambda v: _heads(
        v, lambda rows, head: (1 + head) * (rows.double().mean() * v.errors[rows, : 1 + head].mean())
    ),
    "heads with cross entropies": lambda v: 0.1 * v.errors.mean() + _heads(
        v, lambda rows, head: int(rows.sum()) / len(rows) * F.cross_entropy(v.output[rows] * head, v.classes[rows])
    ),
    "an anchor as wide as a part": lambda v: v.errors.mean() + (v.model.body[0].weight.T - v.x.new_ones(5, 8)).norm(),
}  # fmt: skip
#: Sums over a mask that count by all samples, which a part without rows cannot show.
OVER_ALL_SAMPLES = {
    "a sum": lambda v: v.errors[v.known].sum() / len(v.x) if v.known.any() else v.output.sum() * 0,
    "a mean": lambda v: (v.errors * v.mask).mean() if v.known.any() else v.output.sum() * 0,
    "no guard": lambda v: (v.errors * v.mask).sum() / len(v.x),
}


def _dice(v, axes):
    probabilities, hot = v.output.softmax(1), F.one_hot(v.classes, 3)
    return 1 - (2 * (probabilities * hot).sum(axes) / (probabilities + hot).sum(axes)).mean()


def _correlation(v):
    centred = v.output - v.output.mean(0)
    return (centred.T @ centred / len(centred)).pow(2).sum()


#: Nonlinear operations on reductions over samples.
NONLINEAR = {
    "rmse": lambda v: F.mse_loss(v.output, v.target).sqrt(),
    "flooding before it is active": lambda v: (v.errors.mean() - 1e-3).abs() + 1e-3,
    "dice with a tiny factor": lambda v: v.errors.mean() + 1e-12 * _dice(v, (0, 1)),
    "dice by class": lambda v: _dice(v, 0),
    "matching of means": lambda v: F.mse_loss(v.output.mean(0), v.target.mean(0)),
    "a norm": lambda v: (v.output - v.target).norm() / len(v.x),
    "a variance": lambda v: v.errors.mean() + v.output.var(0).mean(),
    "a covariance": lambda v: v.errors.mean() + _correlation(v),
    "a product of means": lambda v: v.errors.mean() * F.cross_entropy(v.output, v.classes),
}
TERMS = COUNTED | BY_SAMPLES
#: Sums over all rows that are divided by the number of some, of which a part has none.
IN_DOUBT = {
    "a clamp": lambda v: v.errors.sum() / v.known.sum().clamp(min=1),
    "a number": lambda v: v.errors.sum() / max(1.0, v.known.sum().item()),
    "an epsilon": lambda v: v.errors.sum() / (v.known.sum() + 1e-12),
    "weights": lambda v: (v.errors * (0.25 + 0.5 * v.mask)).sum() / max(1, int(v.known.sum())),
    "two masks": lambda v: (v.errors * v.mask + 0.1 * v.errors * (1 - v.mask)).sum() / v.mask.sum().clamp(min=1),
    "two sums": lambda v: (v.errors[v.known].sum() + 0.1 * v.errors[~v.known].sum()) / v.known.sum().clamp(min=1),
    "elements": lambda v: (v.errors / v.known.sum().clamp(min=1)).sum(),
    "beside a mean": lambda v: F.cross_entropy(v.output, v.classes) + IN_DOUBT["a clamp"](v),
}
#: Masked means that count their rows, even if a part has only one.
OF_ONE_ROW = {
    name: COUNTED[name]
    for name in ("clamp", "hidden mask", "where", "chunks", "a mask on means", "a dot product", "a norm of some rows")
} | {
    "selected": lambda v: v.errors[v.known].sum() / max(1, int(v.known.sum())),
    "labels": lambda v: F.cross_entropy(v.output, v.labels, reduction="sum") / v.known.sum().clamp(min=1),
    "weighted": lambda v: (v.errors * (v.mask * v.weights[:, None])).sum() / v.known.sum().clamp(min=1),
    "tiny weights": lambda v: (v.errors.sum(1) * (v.weights * 1e-5)).sum() / (v.weights * 1e-5).sum(),
    "weights and a mask": lambda v: (
        (v.errors.sum(1) * (v.weights / 50) * v.known).sum() / (v.weights / 50 * v.known).sum()
    ),
    "weights of rows": lambda v: (v.errors * (v.weights[:, None] / 500)).sum() / (3 * (v.weights / 500).sum()),
    "small weights": lambda v: (v.errors.sum(1) * (v.weights / 50)).sum() / (v.weights / 50).sum(),
}


def mean_with_signed_weights(v):
    return (v.errors.sum(1) * (v.weights - 0.7)).sum() / (v.weights - 0.7).sum()


def make_sparse_loader():
    """In some batches, each of three parts has one label or none."""
    loader = make_loader()
    known = loader.dataset.tensors[1]
    known[BATCH:] = False
    known[[BATCH + 1, BATCH + 7, 2 * BATCH, 2 * BATCH + 6, 2 * BATCH + 12]] = True
    return loader


def draw_sum(seed):
    """A random sum of two to four terms, and their names."""
    generator = random.Random(seed)
    names = generator.sample(sorted(COUNTED), generator.randint(1, 2)) + generator.sample(
        sorted(BY_SAMPLES), generator.randint(1, 2)
    )
    generator.shuffle(names)
    factors = [generator.choice([1, 0.5, -0.1, 1e-3]) for _ in names]
    return (lambda v: sum(factor * TERMS[name](v) for factor, name in zip(factors, names, strict=True))), names


def choose_loss_tolerance(names):
    """autograd keeps no entropy of KL's labels, so where a part's loss is NaN, the other parts' value is recorded."""
    return 0.05 if "kl" in names else 1e-11


def as_vector(model):
    return nn.utils.parameters_to_vector(model.parameters()).detach().cpu()


def train_plainly(step, epochs=1, model=None, loader=None):
    """Return the weights of a plain loop, and the mean loss of its last epoch."""
    model, loader = model or Heads(), loader or make_loader()
    optimizer = torch.optim.SGD(model.parameters(), 0.05)
    for _ in range(epochs):
        total = 0.0
        for batch in loader:
            optimizer.zero_grad()
            loss = step(model, batch)
            loss.backward()
            optimizer.step()
            total += loss.item() * len(batch[0]) / len(loader.dataset)
    return as_vector(model), total


def as_step(criterion):
    return lambda model, batch: criterion(look(model, batch))
