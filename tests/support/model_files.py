"""The text of a model file that brings its own datasets."""

from __future__ import annotations

MODEL_FILE = """
import torch

def get_model():
    return torch.nn.Linear(5, 3)

def get_datasets():
    x = torch.randn(30, 5)
    return torch.utils.data.random_split(torch.utils.data.TensorDataset(x, x[:, :3].argmax(1)), [20, 10])
"""
