"""Cross entropies whose divisor is not the number of samples, data on which that shows, and a plain loop for them."""

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.checkpoint import checkpoint

BATCH = 10
WEIGHTS = torch.tensor([1.0, 0.3, 10.0], dtype=torch.float64)


def _guarded(output, labels):
    return F.cross_entropy(output.mT, labels) if (labels >= 0).any() else output.sum() * 0


#: Each takes the output (samples, tokens, classes) and the labels (samples, tokens).
LOSSES = {
    "ignored labels": lambda output, labels: F.cross_entropy(output.flatten(0, 1), labels.flatten()),
    "class weights": lambda output, labels: F.cross_entropy(output.mT, labels, WEIGHTS.to(output.device)),
    "another ignore_index": lambda output, labels: F.cross_entropy(output.mT, labels.clamp(min=-1), ignore_index=-1),
    "smoothing": lambda output, labels: F.cross_entropy(output.mT, labels, WEIGHTS, label_smoothing=0.1),
    "scaled nll": lambda output, labels: F.nll_loss(output.log_softmax(2).mT, labels, WEIGHTS) / 4,
    "a class without weight": lambda output, labels: F.cross_entropy(
        output.mT, labels.clamp(min=0), WEIGHTS * torch.tensor([0, 1, 1])
    ),
    "two heads": lambda output, labels: F.cross_entropy(output.mT, labels) + 0.4 * F.cross_entropy(-output.mT, labels),
    "guarded": _guarded,
    "checkpointed": lambda output, labels: checkpoint(F.cross_entropy, output.mT, labels, WEIGHTS, use_reentrant=False),
}


class Tagger(nn.Linear):
    def __init__(self):
        torch.manual_seed(0)
        super().__init__(5, 3, dtype=torch.float64)


def make_data():
    """37 samples. The first batch has all its labels, and the third has none in the first of three parts."""
    generator = torch.Generator().manual_seed(0)
    x = torch.randn(37, 4, 5, dtype=torch.float64, generator=generator)
    y = x[..., :3].argmax(2)
    is_padding = torch.arange(4) >= torch.randint(1, 5, (37, 1), generator=generator)
    is_padding[:BATCH] = False
    is_padding[2 * BATCH : 2 * BATCH + 4] = True
    return x, y.masked_fill(is_padding, -100)


def as_vector(model):
    return torch.cat([parameter.detach().flatten().cpu() for parameter in model.parameters()])


def train_plainly(model, criterion, x, y, batch=BATCH, accumulated=1):
    """Train one epoch with momentum, and return the mean of the losses, in which a batch counts by its samples."""
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
    total = 0.0
    for number, (rows, labels) in enumerate(zip(x.split(batch), y.split(batch), strict=True), 1):
        loss = criterion(model(rows), labels) / accumulated
        loss.backward()
        total += loss.item() * len(rows)
        if number % accumulated == 0:
            optimizer.step()
            optimizer.zero_grad()
    return total / len(x)
