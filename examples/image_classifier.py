"""Classifies handwritten digits, with a training loop of its own.

python image_classifier.py
mpirun -np 4 python image_classifier.py
mpirun -np 4 python image_classifier.py --mode local
"""

import argparse

import torch
import torch.nn.functional as F
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, random_split

import nnlo

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--mode", default="allreduce")
parser.add_argument("--epochs", type=int, default=5)
parser.add_argument("--checkpoint", help="a folder to save checkpoints in, and to resume from")
args = parser.parse_args()

torch.manual_seed(0)
digits = load_digits()
images = torch.tensor(digits.images / 16, dtype=torch.float32).unsqueeze(1)
train_set, val_set, test_set = random_split(TensorDataset(images, torch.tensor(digits.target)), [0.8, 0.1, 0.1])
loader = DataLoader(train_set, batch_size=16, shuffle=True)
val_loader = DataLoader(val_set, batch_size=64)

model = nn.Sequential(
    nn.Conv2d(1, 16, 3, padding=1),
    nn.BatchNorm2d(16),
    nn.ReLU(),
    nn.Conv2d(16, 32, 3, stride=2, padding=1),
    nn.ReLU(),
    nn.Flatten(),
    nn.Linear(32 * 4 * 4, 10),
)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.005)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, args.epochs)

splits = args.mode == "allreduce"  # in other modes, each worker takes whole batches
restore = "auto" if args.checkpoint else None
run = nnlo.init(mode=args.mode, split_batches=splits, checkpoint=args.checkpoint, restore=restore)
model, optimizer, loader, val_loader, scheduler = run.prepare(model, optimizer, loader, val_loader, scheduler)


@torch.no_grad()
def validate():
    model.eval()
    correct = 0
    count = 0
    for x, y in val_loader:
        correct += (model(x).argmax(1) == y).sum().item()
        count += len(y)
    return run.sum(correct) / run.sum(count)


for _ in run.epochs(args.epochs):
    model.train()
    for x, y in loader:
        optimizer.zero_grad()
        run.backward(F.cross_entropy(model(x), y))
        optimizer.step()
    scheduler.step()
    with run.centre():
        run.log(val_acc=validate())
run.finish()

scores = nnlo.evaluate(model, test_set)
if run.is_main:
    print(f"test accuracy {scores['acc']:.3f}")
    torch.save(model.state_dict(), "digits.pt")
