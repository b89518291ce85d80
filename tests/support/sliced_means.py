"""The mean of encoded updates that travel in slices, by its equations in plain torch."""

from functools import partial

import torch


def half(p):
    return p.half().to(p.dtype)


def signs(p):
    return p.abs().mean() * torch.where(p < 0, -1, 1)


def bins(p, levels):
    width = p.abs().max() / levels
    return width * torch.floor(p / width + 0.5) if width else p


def fitted_signs(p):
    return p @ p / p.abs().sum() * torch.where(p < 0, -1, 1)


def fitted_bins(p):
    """3 bits."""
    levels = torch.floor(p / (0.6 * p @ p / p.abs().sum()) + 0.5).clamp(-3, 3)
    return p @ p / (p @ levels) * levels


#: For each codec: the bits of an element if tensors have scales, the first and the second encoding of a tensor's
#: part, the share of the elements that is kept, and the share of the second residual that is fed back.
EQUATIONS = {
    "fp16": (None, half, half, 1, 0),
    "sign": (1, signs, fitted_signs, 1, 0.1),
    "bins:bits=3": (3, partial(bins, levels=3), fitted_bins, 1, 0.1),
    "bins:bits=4": (4, partial(bins, levels=7), partial(bins, levels=7), 1, 1),
    "topk:ratio=0.2": (8, partial(bins, levels=127), partial(bins, levels=127), 0.2, 1),
}


def part_sizes(sizes, workers, scale_length):
    """The tensors, each behind its scale, are cut into equal slices; returns the lengths of the tensors' parts."""
    tensor_of = torch.tensor([n for index, size in enumerate(sizes) for n in [-1] * scale_length + [index] * size])
    slices = tensor_of.tensor_split([len(tensor_of) * number // workers for number in range(1, workers)])
    return [count for one in slices for count in one[one >= 0].unique(return_counts=True)[1].tolist()]


def train_by_equations(text, model, batches, workers, rates):
    """SGD in float64 with a rate for each epoch, where worker i has batches i, M + i, ...; returns the state."""
    bits, first, second, ratio, feedback = EQUATIONS[text]
    parameters = list(model.parameters())
    sizes = [parameter.numel() for parameter in parameters]
    parts = part_sizes(sizes, workers, 64 // bits if bits else 0)
    residuals = torch.zeros(workers + 1, sum(sizes), dtype=torch.float64)  # the last is that of the means
    for before, rate in zip([rates[0], *rates], rates, strict=False):
        residuals *= before / rate
        for start in range(0, len(batches), workers):
            dealt = batches[start : start + workers]
            mean = 0
            for worker, (x, y) in enumerate(dealt):
                loss = torch.nn.functional.cross_entropy(model(torch.as_tensor(x)), torch.as_tensor(y))
                p = torch.cat([part.flatten() for part in torch.autograd.grad(loss, parameters)]) + residuals[worker]
                kept = p * (p.abs() >= p.abs().sort().values[-round(ratio * len(p))])
                sent = torch.cat([first(part) for part in kept.split(parts)])
                residuals[worker] = p - sent if feedback else 0
                mean += len(y) / sum(len(labels) for _, labels in dealt) * sent
            result = torch.cat([second(part) for part in (mean + feedback * residuals[-1]).split(parts)])
            residuals[-1] += mean - result
            for parameter, part in zip(parameters, result.split(sizes), strict=True):
                parameter.data -= rate * part.view_as(parameter)
    return model.state_dict()
