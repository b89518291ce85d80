"""Trains a small GPT on the characters of a text, with a loop that draws its own batches and counts steps.

python gpt.py
mpirun -np 4 python gpt.py
mpirun -np 4 python gpt.py --mode dsgd --text shakespeare.txt
"""

import argparse
import math
from pathlib import Path
from pydoc_data.topics import topics

import torch
import torch.nn.functional as F
from torch import nn

import nnlo

LENGTH = 32
WIDTH = 64
HEADS = 4
LAYERS = 2
BATCH_SIZE = 16
WARM_UP_STEPS = 10
VALIDATE_EVERY = 200

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--mode", default="allreduce")
parser.add_argument("--steps", type=int, default=1000)
parser.add_argument("--checkpoint", help="a folder to save checkpoints in, and to resume from")
parser.add_argument("--text", type=Path, help="a text file (default the help that comes with Python)")
parser.add_argument("--characters", type=int, default=200_000, help="how much of the text to use")
args = parser.parse_args()


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.norm = nn.LayerNorm(WIDTH)
        self.attend = nn.Linear(WIDTH, 3 * WIDTH)
        self.project = nn.Linear(WIDTH, WIDTH)
        self.mlp = nn.Sequential(
            nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 4 * WIDTH), nn.GELU(), nn.Linear(4 * WIDTH, WIDTH)
        )

    def forward(self, x):
        query, key, value = self.attend(self.norm(x)).unflatten(-1, (3, HEADS, -1)).permute(2, 0, 3, 1, 4)
        attended = F.scaled_dot_product_attention(query, key, value, is_causal=True)
        x = x + self.project(attended.transpose(1, 2).flatten(2))
        return x + self.mlp(x)


class GPT(nn.Module):
    def __init__(self, vocabulary):
        super().__init__()
        self.tokens = nn.Embedding(vocabulary, WIDTH)
        self.positions = nn.Parameter(torch.zeros(LENGTH, WIDTH))
        self.blocks = nn.Sequential(*(Block() for _ in range(LAYERS)), nn.LayerNorm(WIDTH))
        self.head = nn.Linear(WIDTH, vocabulary, bias=False)
        self.head.weight = nn.init.normal_(self.tokens.weight, std=0.02)

    def forward(self, ids):
        return self.head(self.blocks(self.tokens(ids) + self.positions[: ids.shape[1]]))

    @torch.no_grad()
    def generate(self, ids, count):
        for _ in range(count):
            probabilities = self(ids[None, -LENGTH:])[0, -1].softmax(0)
            ids = torch.cat([ids, torch.multinomial(probabilities, 1)])
        return ids


def compute_loss(windows):
    windows = windows.to(run.device)
    return F.cross_entropy(model(windows[:, :-1]).flatten(0, 1), windows[:, 1:].flatten())


def validate():
    share = val_windows[run.worker :: run.num_workers]
    with run.centre(), torch.no_grad():
        return run.mean(compute_loss(share), len(share))


def rate_factor(step):
    progress = min(1.0, step / args.steps)
    return min(1.0, (step + 1) / WARM_UP_STEPS) * (0.55 + 0.45 * math.cos(math.pi * progress))


text = args.text.read_text() if args.text else " ".join(" ".join(topics.values()).split())
text = text[: args.characters]
alphabet = sorted(set(text))
numbers = {character: number for number, character in enumerate(alphabet)}
ids = torch.tensor([numbers[character] for character in text])
split = len(ids) * 19 // 20
train_windows = ids[:split].unfold(0, LENGTH + 1, 1)
val_windows = ids[split:].unfold(0, LENGTH + 1, LENGTH)

torch.manual_seed(0)
model = GPT(len(alphabet))
matrices = [parameter for parameter in model.parameters() if parameter.ndim > 1]
vectors = [parameter for parameter in model.parameters() if parameter.ndim == 1]
optimizer = torch.optim.AdamW([{"params": matrices}, {"params": vectors, "weight_decay": 0.0}], lr=0.003)
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, rate_factor)

splits = args.mode == "allreduce"  # in other modes, each worker takes whole batches
restore = "auto" if args.checkpoint else None
run = nnlo.init(mode=args.mode, split_batches=splits, checkpoint=args.checkpoint, restore=restore)
model, optimizer, scheduler = run.prepare(model, optimizer, scheduler)
for step in run.steps(args.steps):
    rows = torch.randint(len(train_windows), (BATCH_SIZE,))
    batch = train_windows[run.split(rows) if splits else rows]
    optimizer.zero_grad()
    run.backward(compute_loss(batch), samples=len(batch))
    nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
    scheduler.step()
    if (step + 1) % VALIDATE_EVERY == 0:
        run.log(val_loss=validate())
run.finish()

if run.is_main:
    generated = model.generate(ids[:8].to(run.device), 200)
    print("".join(alphabet[number] for number in generated.tolist()))
