"""A training for `nnlo check` whose data or constants have faults. Its arguments name them; "cured" cures them."""

import random
import sys
from functools import partial

import numpy as np
import torch
import torch.nn.functional as F
from torch import nn
from torch.nn.utils.rnn import pack_padded_sequence, pad_sequence
from torch.utils.data import DataLoader, Dataset

import nnlo

WORDS = set(sys.argv[1:])
IS_CURED = "cured" in WORDS
HAS_LENGTHS = bool(WORDS & {"padding", "packed"})
BATCH = 10  # whose parts have 4, 3 and 3 rows
SAMPLES = 4 * BATCH
X = torch.arange(SAMPLES * BATCH * 3.0).view(SAMPLES, BATCH, 3).square().cos()


class Sequences(Dataset):
    def __init__(self):
        self.taken = 0
        self.rng = random.Random(0)

    def __len__(self):
        return SAMPLES

    def __getitem__(self, row):
        self.taken += 1
        if "cursor" in WORDS and not IS_CURED:
            row = self.taken % SAMPLES
        x = X[row, : 1 + row % BATCH if HAS_LENGTHS else BATCH]
        if "generator" in WORDS:
            if IS_CURED:
                self.rng.seed(random.getrandbits(32))
            x = x + self.rng.random()
        return x, X[row, 0, :2].sin()


class Collator:
    def __init__(self):
        self.rng = np.random.default_rng(0)

    def __call__(self, samples):
        x = pad_sequence([x for x, _ in samples], batch_first=True)
        if "collate_generator" in WORDS:
            x = x + torch.from_numpy((np.random if IS_CURED else self.rng).random(x.shape)).to(x)
        if "centre" in WORDS:
            x = x - x.mean(0)
        if "time_first" in WORDS:
            x = x.transpose(0, 1)[:7]
        return x, torch.tensor([len(x) for x, _ in samples]), torch.stack([y for _, y in samples])


class Mix(nn.Linear):
    def __init__(self):
        super().__init__(3, 2)
        self.shift = torch.randn(3) if "constant" in WORDS else 0.0

    def forward(self, hidden):
        if "packed" in WORDS:
            hidden = hidden - (nnlo.gather(hidden) if IS_CURED else hidden).mean(0)
        return super().forward(hidden + self.shift)


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.rnn = nn.GRU(3, 3, batch_first=True)
        self.mix = Mix()

    def forward(self, x, lengths):
        if "packed" in WORDS:
            x = pack_padded_sequence(x, lengths, batch_first=True, enforce_sorted=False)
        return self.mix(self.rnn(x)[1][0])


def make_step():
    scale = random.uniform(1, 2) if "loss_constant" in WORDS else 1.0

    def step(model, batch):
        x, lengths, y = batch
        if "time_first" in WORDS:
            x = x.transpose(0, 1)
        return F.mse_loss(model(x, lengths), scale * y)

    return step


def main():
    if IS_CURED and WORDS & {"constant", "loss_constant"}:
        random.seed(0)
        torch.manual_seed(0)
    options = {"split_batches": True}
    options["collate_whole"] = IS_CURED and bool(WORDS & {"collate_generator", "centre", "padding"})
    if "micro" in WORDS:
        options["micro_batch"] = 3
    if IS_CURED and "time_first" in WORDS:
        options |= {"collate_whole": False, "micro_batch": 2, "fixed_micro_batches": True}
    sizes = {"sample_sizes": [1] * SAMPLES} if "sizes" in WORDS else {}
    loader = DataLoader(Sequences(), BATCH, collate_fn=Collator(), num_workers=int("processes" in WORDS))
    model = Net()
    step = make_step()
    if "fit" in WORDS:
        nnlo.fit(model, loader, step=step, gather_loss=False, **options, **sizes)  # which leaves the faults in
        return
    run = nnlo.init(**options)
    model, optimizer, loader = run.prepare(model, torch.optim.SGD(model.parameters(), 0.1), loader, **sizes)
    for _ in run.epochs(1):
        for batch in loader:
            optimizer.zero_grad()
            run.accumulate(partial(step, model), batch)
            optimizer.step()


if __name__ == "__main__":
    main()
