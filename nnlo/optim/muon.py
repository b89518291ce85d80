"""Muon for any model: torch's Muon for its matrices, and torch's AdamW for the rest (Liu et al., arXiv 2502.16982)."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any

import torch
from torch import Tensor, nn

_MUON_SETTINGS = ("lr", "weight_decay", "momentum", "nesterov", "ns_coefficients", "eps", "ns_steps", "adjust_lr_fn")


class Muon(torch.optim.Optimizer):
    """Steps real parameters of two or more dimensions with torch's Muon, and all others with torch's AdamW.

    Muon sees a parameter as the matrix of its first dimension by the others: a convolution's outputs by the rest.
    With "match_rms_adamw", Muon's steps are about as large as AdamW's, so that one rate and weight decay serve both.
    `adamw_betas` and `adamw_eps` are AdamW's `betas` and `eps`; the other arguments are those of `torch.optim.Muon`.

    Attributes:
        embeddings: Matrices that AdamW steps, since they are tables and no linear maps.
    """

    embeddings: Collection[Tensor] = frozenset()

    def __init__(
        self,
        params: Iterable[Any],
        lr: float = 4e-3,
        weight_decay: float = 0.01,
        momentum: float = 0.8,
        nesterov: bool = True,
        ns_coefficients: tuple[float, float, float] = (3.4445, -4.775, 2.0315),
        eps: float = 1e-7,
        ns_steps: int = 5,
        adjust_lr_fn: str | None = "match_rms_adamw",
        adamw_betas: tuple[float, float] = (0.9, 0.999),
        adamw_eps: float = 1e-8,
    ) -> None:
        values = (lr, weight_decay, momentum, nesterov, ns_coefficients, eps, ns_steps, adjust_lr_fn)
        defaults = dict(zip(_MUON_SETTINGS, values, strict=True))
        super().__init__(params, {**defaults, "adamw_betas": adamw_betas, "adamw_eps": adamw_eps})
        for group in self.param_groups:  # torch checks the settings
            _make_muon([torch.zeros(1, 1, device="cpu")], group)
            _make_adamw([torch.zeros(1, device="cpu")], group)

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Step the parameters that have a gradient; returns the loss of `closure`, if there is one."""
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        for group in self.param_groups:
            parameters = [parameter for parameter in group["params"] if parameter.grad is not None]
            if matrices := [parameter for parameter in parameters if self._is_matrix(parameter)]:
                self._step_matrices(matrices, group)
            if others := [parameter for parameter in parameters if not self._is_matrix(parameter)]:
                adamw = _make_adamw(others, group)
                adamw.state = self.state
                adamw.step()
        return loss

    def _is_matrix(self, parameter: Tensor) -> bool:
        has_shape = parameter.dim() >= 2 and parameter.numel() > 0
        return has_shape and not parameter.is_complex() and parameter not in self.embeddings

    def _step_matrices(self, parameters: list[Any], group: Mapping[str, Any]) -> None:
        matrices = [parameter.detach().flatten(1) for parameter in parameters]
        optimizer = _make_muon(matrices, group)
        for parameter, matrix in zip(parameters, matrices, strict=True):
            matrix.grad = parameter.grad.flatten(1)
            optimizer.state[matrix] = self.state[parameter]
        optimizer.step()
        for parameter, matrix in zip(parameters, matrices, strict=True):
            if matrix.data_ptr() != parameter.data_ptr():  # flattening has copied it, as for channels last
                parameter.detach().copy_(matrix.view_as(parameter))


def _make_muon(matrices: list[Tensor], group: Mapping[str, Any]) -> torch.optim.Optimizer:
    return torch.optim.Muon(matrices, **{name: group[name] for name in _MUON_SETTINGS})


def _make_adamw(parameters: list[Tensor], group: Mapping[str, Any]) -> torch.optim.Optimizer:
    return torch.optim.AdamW(parameters, group["lr"], group["adamw_betas"], group["adamw_eps"], group["weight_decay"])


def create_muon(module: nn.Module, params: list[Any], settings: Mapping[str, Any]) -> torch.optim.Optimizer:
    """The optimizer "muon" for `params`, which are parameters of `module` or groups of them.

    If all of them are matrices, it is torch's own class, with torch's defaults.
    """
    parameters = params
    if params and isinstance(params[0], Mapping):
        parameters = [parameter for group in params for parameter in group["params"]]
    if all(parameter.dim() == 2 and not parameter.is_complex() for parameter in parameters):
        return torch.optim.Muon(params, **settings)
    optimizer = Muon(params, **settings)
    tables = [part for part in module.modules() if isinstance(part, nn.Embedding | nn.EmbeddingBag)]
    optimizer.embeddings = {parameter for table in tables for parameter in table.parameters()}
    return optimizer
