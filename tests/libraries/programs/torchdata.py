"""A loader that shuffles with a sampler of its own."""

from torch.utils.data import TensorDataset
from torchdata.stateful_dataloader import StatefulDataLoader

from tests.libraries.harness import BATCH, fit, make_classifier, make_samples, measure


def train(**options):
    loader = StatefulDataLoader(TensorDataset(*make_samples()), batch_size=BATCH, shuffle=True)
    return fit(make_classifier(), loader, **options)


measure("torchdata's StatefulDataLoader", train)
