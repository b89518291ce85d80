"""Fine-tunes GPT-2 with its weights, gradients and optimizer sharded over the workers.

mpirun -np 4 python large_model.py --checkpoint checkpoints

It needs the package transformers, and downloads gpt2 (550 MB) once. `from_pretrained` loads the folder --output.
"""

import argparse
import ctypes
import platform
import resource
from pathlib import Path
from pydoc_data.topics import topics

import torch
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader
from transformers import AutoModelForCausalLM, AutoTokenizer

import nnlo

LENGTH = 32
M_MMAP_THRESHOLD = -3

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("model", nargs="?", default="openai-community/gpt2", help="a GPT-2 on the model hub, or a folder")
parser.add_argument("--text", type=Path, help="a text file (default the help that comes with Python)")
parser.add_argument("--characters", type=int, default=4000, help="how much of the text to use")
parser.add_argument("--epochs", type=int, default=2)
parser.add_argument("--checkpoint", help="a folder to save checkpoints in, and to resume from")
parser.add_argument("--checkpoint-every", default="10m")
parser.add_argument("--output", type=Path, default=Path("fine-tuned"))
parser.add_argument("--ddp", action="store_true", help="give each worker the whole model, to compare the memory")
args = parser.parse_args()

saving = {"checkpoint": args.checkpoint, "checkpoint_every": args.checkpoint_every, "restore": "auto"}
run = nnlo.init(process_group=True, **saving if args.checkpoint else {})

tokenizer = AutoTokenizer.from_pretrained(args.model)
text = args.text.read_text() if args.text else " ".join(topics["types"].split())
tokens = torch.tensor(tokenizer.encode(text[: args.characters], verbose=False))
rows = tokens.unfold(0, LENGTH, LENGTH)
held_out = max(1, len(rows) // 10)
loader = DataLoader(rows[held_out:], batch_size=1, shuffle=True)
val_loader = DataLoader(rows[:held_out], batch_size=1)

model = AutoModelForCausalLM.from_pretrained(args.model)
config = model.config
if args.ddp:
    model = DistributedDataParallel(model.to(run.device))
else:
    if platform.libc_ver()[0] == "glibc":  # which would keep the memory of each layer that FSDP has gathered and freed
        ctypes.CDLL(None).mallopt(M_MMAP_THRESHOLD, 1 << 20)
    for block in model.transformer.h:
        fully_shard(block)
    fully_shard(model)
optimizer = torch.optim.AdamW(model.parameters(), lr=5e-5)
model, optimizer, loader, val_loader = run.prepare(model, optimizer, loader, val_loader)

for _ in run.epochs(args.epochs):
    model.train()
    for batch in loader:
        run.backward(model(batch, labels=batch, use_cache=False).loss)
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
    model.eval()
    with torch.no_grad():
        for batch in val_loader:
            run.log(val_loss=model(batch, labels=batch, use_cache=False).loss)

run.save(model, args.output / "model.safetensors")
if run.is_main:
    config.save_pretrained(args.output)
    tokenizer.save_pretrained(args.output)
peaks = run.gather(torch.tensor(resource.getrusage(resource.RUSAGE_SELF).ru_maxrss))  # Linux counts in KiB
run.print(f"wrote {args.output}; the highest peak of memory was {peaks.max() / 2**20:.2f} GiB")
