"""Every loss of `torch.nn`, and the comparison of its training with a plain loop."""

import copy

import torch
from torch import nn

import nnlo

GENERATOR = torch.Generator().manual_seed(0)
X = torch.randn(14, 4, generator=GENERATOR, dtype=torch.float64)
VALUES = torch.randn(14, 3, generator=GENERATOR, dtype=torch.float64)
SHARES = VALUES.softmax(1)
SIGNS = VALUES.sign()
#: In batches of 6, 6 and 2 samples, there are parts and micro-batches with only the class 0, or only 1.
CLASSES = torch.tensor([0, 0, 0, 1, 2, 1, 1, 1, 2, 0, 0, 0, 0, 2])
SETS = torch.stack([CLASSES, torch.where(CLASSES == 0, 2, -1), torch.full_like(CLASSES, -1)], 1)
WEIGHT = torch.tensor([0.0, 0.5, 2.0], dtype=torch.float64)


def smoothed(**settings):
    return nn.CrossEntropyLoss(WEIGHT, label_smoothing=0.2, **settings)


def _connectionist(output, classes):
    frames = torch.stack([output, -output, output.square()]).log_softmax(-1)
    return nn.CTCLoss()(frames, classes[:, None] % 2 + 1, torch.full_like(classes, 3), torch.ones_like(classes))


#: The loss, its labels, and the model's last layer if it needs one. A name begins with that of the class.
LOSSES = {
    "CrossEntropyLoss smoothed": (smoothed(), CLASSES),
    "CrossEntropyLoss smoothed, ignoring": (smoothed(ignore_index=1), CLASSES),
    "CrossEntropyLoss smoothed, of probabilities": (smoothed(), SHARES),
    "CrossEntropyLoss smoothed, summed": (smoothed(reduction="sum"), CLASSES),
    "CrossEntropyLoss ignoring": (nn.CrossEntropyLoss(ignore_index=0, label_smoothing=0.2), CLASSES),
    "CrossEntropyLoss weighted": (nn.CrossEntropyLoss(WEIGHT), CLASSES),
    "NLLLoss": (nn.NLLLoss(WEIGHT, ignore_index=1), CLASSES, nn.LogSoftmax(1)),
    "BCELoss": (nn.BCELoss(WEIGHT), SHARES, nn.Sigmoid()),
    "BCEWithLogitsLoss": (nn.BCEWithLogitsLoss(WEIGHT, pos_weight=WEIGHT + 1), SHARES),
    "HingeEmbeddingLoss": (nn.HingeEmbeddingLoss(0.5), SIGNS),
    "HuberLoss": (nn.HuberLoss(delta=0.5), VALUES),
    "KLDivLoss": (nn.KLDivLoss(reduction="batchmean", log_target=True), SHARES.log(), nn.LogSoftmax(1)),
    "L1Loss": (nn.L1Loss(), VALUES),
    "MSELoss": (nn.MSELoss(), VALUES),
    "MultiLabelMarginLoss": (nn.MultiLabelMarginLoss(), SETS),
    "MultiLabelSoftMarginLoss": (nn.MultiLabelSoftMarginLoss(WEIGHT), SIGNS.relu()),
    "MultiMarginLoss": (nn.MultiMarginLoss(2, weight=WEIGHT), CLASSES),
    "PoissonNLLLoss": (nn.PoissonNLLLoss(full=True), 4 * SHARES),
    "SmoothL1Loss": (nn.SmoothL1Loss(beta=0.5), VALUES),
    "SoftMarginLoss": (nn.SoftMarginLoss(), SIGNS),
    # These take more than an output and labels.
    "CosineEmbeddingLoss": (lambda output, y: nn.CosineEmbeddingLoss()(output, y, y[:, 0].sign()), VALUES),
    "CTCLoss": (_connectionist, CLASSES),
    "GaussianNLLLoss": (lambda output, y: nn.GaussianNLLLoss()(output, y, output.exp()), VALUES),
    "MarginRankingLoss": (lambda output, y: nn.MarginRankingLoss(1.0)(output, output.flip(1), y), SIGNS),
    "TripletMarginLoss": (lambda output, y: nn.TripletMarginLoss(swap=True)(output, y, -y), VALUES),
    "TripletMarginWithDistanceLoss": (lambda output, y: nn.TripletMarginWithDistanceLoss()(output, y, -y), VALUES),
}


def check_loss(loss, y, *last, **options):
    """An epoch gives the weights of a plain loop with batches of 6 samples, and no warning."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 3), *last).double()
    plain = copy.deepcopy(model)
    optimizer = torch.optim.SGD(plain.parameters(), 0.1)
    for inputs, labels in zip(X.split(6), y.split(6), strict=True):
        optimizer.zero_grad()
        loss(plain(inputs), labels).backward()
        optimizer.step()
    options = {"batch": 6, "epochs": 1, "shuffle": False, "verbose": False} | options
    history = nnlo.fit(model, (X, y), loss=loss, optimizer="sgd", lr=0.1, **options)
    torch.testing.assert_close(model.state_dict(), plain.state_dict(), rtol=0, atol=1e-12)
    assert not history.get("warnings")
