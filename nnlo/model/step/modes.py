"""Switches a model between training mode and eval mode, and restores the mode of each submodule."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import torch
from torch import nn

from nnlo.model.inspect.state import preserve_state
from nnlo.tensors.loss_modules import get_loss_modules


def enter_training_mode(module: nn.Module) -> None:
    """Call `train()` if a module overrides it, which it may do to keep parts of the model in eval mode."""
    if any(getattr(submodule.train, "__func__", None) is not nn.Module.train for submodule in module.modules()):
        module.train()


@contextmanager
def eval_without_grad(module: nn.Module) -> Iterator[None]:
    """Eval mode without gradients; afterwards every submodule's mode is restored."""
    with eval_mode(module), torch.no_grad():
        yield


@contextmanager
def eval_mode(module: nn.Module) -> Iterator[None]:
    """Eval mode, also for the model's loss modules; afterwards every submodule's mode is restored."""
    switched = [owner for owner in get_loss_modules(module).owners.values() if owner.training]
    for owner in switched:
        owner.training = False
    try:
        with in_mode(module, training=False):
            yield
    finally:
        for owner in switched:
            owner.training = True


@contextmanager
def in_mode(module: nn.Module, training: bool) -> Iterator[None]:
    """Training mode or eval mode; afterwards every submodule's mode is restored."""
    modes = [(submodule, submodule.training) for submodule in module.modules()]
    own_mode = module.training
    module.train(training)
    try:
        yield
    finally:
        if module.training != own_mode:
            module.train(own_mode)  # an override may do more than set the flags, such as unmerge an adapter
        for submodule, was_training in modes:
            submodule.training = was_training


@contextmanager
def training_mode(module: nn.Module) -> Iterator[None]:
    """Training mode; afterwards modes and all state, such as BatchNorm's statistics, are as they were."""
    with preserve_state(module), in_mode(module, training=True):
        yield
