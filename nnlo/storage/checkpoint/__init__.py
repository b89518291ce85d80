"""Checkpoints: folders of plain numbers, text and tensors, each of which is either complete or does not exist."""
