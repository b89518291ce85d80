"""A Hugging Face language model learns to continue proverbs: mpirun -np 3 python language_model.py

It needs the package transformers. The model is built from its configuration, so nothing is downloaded.
"""

import torch
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader
from transformers import LlamaConfig, LlamaForCausalLM

import nnlo

PROVERBS = [
    "a stitch in time saves nine.",
    "many hands make light work.",
    "the early bird catches the worm.",
    "still waters run deep.",
    "slow and steady wins the race.",
    "where there is a will there is a way.",
]


def encode(text):
    return torch.tensor(list(text.encode()))


def collate(texts):
    ids = pad_sequence([encode(text) for text in texts], batch_first=True)
    return {"input_ids": ids, "attention_mask": (ids > 0).long(), "labels": ids.masked_fill(ids == 0, -100)}


config = LlamaConfig(vocab_size=128, hidden_size=48, intermediate_size=96, num_hidden_layers=2, num_attention_heads=4)
model = LlamaForCausalLM(config)
history = nnlo.fit(
    model,
    DataLoader(PROVERBS * 24, batch_size=6, shuffle=True, collate_fn=collate),
    DataLoader(PROVERBS, batch_size=6, collate_fn=collate),
    optimizer=torch.optim.AdamW,
    lr=0.01,
    scheduler=lambda optimizer: torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 6),
    clip_norm=1.0,
    mode="allreduce",
    epochs=6,
)

first, *_, last = (epoch["val_loss"] for epoch in history["epochs"])
text = model.eval().generate(encode("many h")[None], max_new_tokens=21, do_sample=False, pad_token_id=0)[0]
print(f"validation loss from {first:.3f} to {last:.3f} and it writes: {bytes(text.tolist()).decode()}")
