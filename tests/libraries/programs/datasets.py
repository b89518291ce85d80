"""Hugging Face's datasets: a table, a stream, and a random transform."""

from functools import partial

import datasets
import torch
from torch.utils.data import DataLoader

from tests.libraries.harness import BATCH, fit, make_classifier, make_samples, measure, show_need, write_once


def make_table():
    x, y = make_samples()
    return datasets.Dataset.from_dict({"input": x.tolist(), "label": y.tolist()})


def add_noise(rows):
    x = torch.tensor(rows["input"])
    return {"input": x + torch.randn_like(x), "label": rows["label"]}


def train_on_table(**options):
    loader = DataLoader(make_table().with_format("torch"), batch_size=BATCH, shuffle=True)
    return fit(make_classifier(), loader, **options)


def train_on_stream(**options):
    stream = datasets.load_dataset("json", data_files="rows.jsonl", split="train", streaming=True)
    loader = DataLoader(stream.shuffle(seed=0, buffer_size=20).with_format("torch"), batch_size=BATCH)
    return fit(make_classifier(), loader, **options)


def train_with_noise(**options):
    loader = DataLoader(make_table().with_transform(add_noise), batch_size=BATCH, shuffle=True)
    return fit(make_classifier(), loader, **options)


write_once(lambda: make_table().to_json("rows.jsonl"))
measure("datasets, with_format", train_on_table)
measure("datasets, streaming=True", train_on_stream)
measure("datasets, a random with_transform", partial(train_with_noise, collate_whole=True))
show_need(train_with_noise)
