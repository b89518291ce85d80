"""Fine-tunes a pretrained Hugging Face language model on proverbs: mpirun -np 3 python language_model.py

It needs the package transformers, and downloads distilgpt2 (350 MB) once.
"""

import argparse

import torch
from torch.nn.utils import parameters_to_vector
from torch.utils.data import DataLoader
from transformers import AutoModelForCausalLM, AutoTokenizer

import nnlo

PROVERBS = [
    "A stitch in time saves nine.",
    "Many hands make light work.",
    "The early bird catches the worm.",
    "Still waters run deep.",
    "Slow and steady wins the race.",
    "Where there is a will there is a way.",
    "A rolling stone gathers no moss.",
    "Every cloud has a silver lining.",
]
BATCH = 4
EPOCHS = 3

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("model", nargs="?", default="distilbert/distilgpt2", help="a name on the model hub, or a folder")
parser.add_argument("--lr", type=float, default=1e-4)
parser.add_argument("--compare", action="store_true", help="train again in a plain loop, and compare the weights")
arguments = parser.parse_args()

tokenizer = AutoTokenizer.from_pretrained(arguments.model)
tokenizer.pad_token = tokenizer.eos_token


def load_model():
    """Without dropout, so that the result can be compared with that of a plain loop."""
    model = AutoModelForCausalLM.from_pretrained(arguments.model)
    for module in model.modules():
        if isinstance(module, torch.nn.Dropout):
            module.p = 0.0
    return model.train()


def collate(texts):
    batch = tokenizer(texts, padding=True, return_tensors="pt")
    return {**batch, "labels": batch["input_ids"].masked_fill(batch["attention_mask"] == 0, -100)}


def compare_with_plain_loop(trained):
    model = load_model()
    before = parameters_to_vector(model.parameters()).detach()
    optimizer = torch.optim.AdamW(model.parameters(), lr=arguments.lr)
    for _ in range(EPOCHS):
        for batch in DataLoader(PROVERBS, batch_size=BATCH, collate_fn=collate):
            optimizer.zero_grad()
            model(**batch).loss.backward()
            optimizer.step()
    after = parameters_to_vector(model.parameters()).detach()
    share = torch.dist(parameters_to_vector(trained.cpu().parameters()), after) / torch.dist(before, after)
    print(f"the weights differ from a plain loop's by {share:.1e} of their change")


model = load_model()
loader = DataLoader(PROVERBS, batch_size=BATCH, collate_fn=collate)
history = nnlo.fit(model, loader, loader, optimizer=torch.optim.AdamW, lr=arguments.lr, epochs=EPOCHS)

if nnlo.rank() == 0:
    first, *_, last = (epoch["val_loss"] for epoch in history["epochs"])
    prompt = tokenizer("Many hands", return_tensors="pt").to(model.device)
    text = model.eval().generate(**prompt, max_new_tokens=4, do_sample=False, pad_token_id=tokenizer.pad_token_id)[0]
    print(f"validation loss from {first:.3f} to {last:.3f} and it writes: {tokenizer.decode(text)}")
    if arguments.compare:
        compare_with_plain_loop(model)
