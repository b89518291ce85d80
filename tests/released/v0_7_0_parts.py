"""The network, the schedules and the sizes that the fits and the loops of v0_7_0/ share."""

from torch import nn
from torch.optim.lr_scheduler import ReduceLROnPlateau


def build_lazy_network():
    return nn.Sequential(nn.LazyLinear(5), nn.Tanh(), nn.Linear(5, 1))


def build_plateau(optimizer, factor=0.5):
    """No loss falls by 99 % in an epoch, so it lowers the rate after each epoch but the first."""
    return ReduceLROnPlateau(optimizer, factor=factor, patience=0, threshold=0.99)


def warm_up_and_decay(step):
    return min((1 + step) / 4, 0.95**step)


def list_sizes(samples):
    """The lengths of the samples of a `SequenceDataset`."""
    return [1 + index % 5 for index in range(samples)]
