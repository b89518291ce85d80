"""Models that do more on loading than to copy their tensors."""

from __future__ import annotations

from types import SimpleNamespace

import torch
from torch import nn
from torch.nn.utils import parametrizations, parametrize, prune


class Calibrated(nn.Module):
    """Estimates a scale for some steps, and then learns it. As with a quantiser, only loading tells it the phase."""

    def __init__(self, steps):
        super().__init__()
        self.steps = steps
        self.seen = 0
        self.value = nn.Parameter(torch.ones(()))
        self.register_buffer("estimate", torch.ones(()), persistent=False)

    def forward(self, x):
        if self.training and self.seen < self.steps:
            self.estimate.mul_(0.9)
            self.seen += 1
            if self.seen == self.steps:
                self.value.data.copy_(self.estimate)
        return x * (self.value if self.seen == self.steps else self.estimate + 0 * self.value)

    def _save_to_state_dict(self, destination, prefix, keep_vars):
        if self.seen:
            destination[f"{prefix}value"] = self.value.detach() if self.seen == self.steps else self.estimate

    def _load_from_state_dict(self, state, prefix, *arguments):
        super()._load_from_state_dict(state, prefix, *arguments)
        if f"{prefix}value" in state:
            self.seen = self.steps


class Quantiser(Calibrated):
    """Stands in for a quantiser of brevitas, which nnlo knows by its package."""

    __module__ = "brevitas.core.scaling"


class Proxy(nn.Sequential):
    """Builds its quantiser anew when it loads, as brevitas does."""

    def _load_from_state_dict(self, *arguments):
        self[0] = Quantiser(self[0].steps).to(self[0].value.device)
        super()._load_from_state_dict(*arguments)


def calibrated(steps=2):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(6, 3), Calibrated(steps))


def quantised(steps=2):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(6, 3), Proxy(Quantiser(steps)))


class Noting(nn.Sequential):
    """Has a pruned layer. On loading, it notes that layer's weights in a list and in a cache."""

    def __init__(self):
        torch.manual_seed(0)
        super().__init__(nn.Linear(6, 4), nn.Tanh(), nn.Linear(4, 3))
        prune.l1_unstructured(self[0], "weight", 0.25)
        with torch.no_grad():
            self[0](torch.zeros(6))  # virtual ranks cannot copy a weight that is part of a graph
        self.loaded = []
        self.register_buffer("cache", torch.zeros(4, 6), persistent=False)
        self.register_load_state_dict_post_hook(Noting._note)

    def _note(self, _):
        self.loaded.append(self[0].weight_orig.tolist())
        self.cache.copy_(self[0].weight_orig.detach())

    def is_pruned_weight_current(self):
        return torch.equal(self[0].weight, self[0].weight_orig * self[0].weight_mask)


class Plain(nn.Sequential):
    """Has tied weights, a parametrization, a lazy layer and buffers, and a hook that does nothing."""

    def __init__(self):
        torch.manual_seed(0)
        first = nn.Linear(6, 6)
        tied = nn.Linear(6, 6)
        tied.weight = first.weight
        normed = parametrizations.spectral_norm(nn.Linear(6, 5))
        super().__init__(first, nn.BatchNorm1d(6), tied, nn.Tanh(), normed, nn.LazyLinear(3))
        self.register_load_state_dict_post_hook(lambda module, keys: None)


class Rounding(Plain):
    def state_dict(self, **keywords):
        state = super().state_dict(**keywords)
        return {name: value if nn.parameter.is_lazy(value) else value.half() for name, value in state.items()}


class Converting(Plain):
    """Saves one entry under another name, and one with other values."""

    def __init__(self):
        super().__init__()
        self.register_state_dict_post_hook(lambda *arguments: Converting._convert(*arguments[1:3]))
        self.register_load_state_dict_pre_hook(lambda *arguments: Converting._convert_back(*arguments[1:3]))

    @staticmethod
    def _convert(state, prefix):
        state[f"{prefix}offset"] = state.pop(f"{prefix}0.bias")
        state[f"{prefix}2.bias"] = state[f"{prefix}2.bias"] + 100

    @staticmethod
    def _convert_back(state, prefix):
        state[f"{prefix}0.bias"] = state.pop(f"{prefix}offset")
        state[f"{prefix}2.bias"] = state[f"{prefix}2.bias"] - 100


class Assigning(Plain):
    def load_state_dict(self, state):
        super().load_state_dict({name: value.clone() for name, value in state.items()}, assign=True)


class Counting(Plain):
    """Its extra state changes its outputs, and is loaded in place."""

    def __init__(self):
        super().__init__()
        self.counts = {"steps": 0}

    def forward(self, x):
        self.counts["steps"] += self.training
        return super().forward(x) * (1 + self.counts["steps"] / 100)

    def get_extra_state(self):
        return self.counts

    def set_extra_state(self, state):
        self.counts.clear()
        self.counts.update(state)


class Rebuilding(Plain):
    """Builds its first layer anew when it loads."""

    def __init__(self):
        super().__init__()
        self.insert(0, nn.Linear(6, 6))

    def _load_from_state_dict(self, *arguments):
        self[0] = nn.Linear(6, 6).to(self[0].weight.device)
        super()._load_from_state_dict(*arguments)


class Freezing(Plain):
    """Takes loaded weights for pretrained ones."""

    def load_state_dict(self, state):
        super().load_state_dict(state)
        self[0].requires_grad_(False)
        self.eval()


class Deploying(Plain):
    """Gets ready for inference when it loads, which leaves it with other parameters."""

    def load_state_dict(self, state):
        super().load_state_dict(state)
        parametrize.remove_parametrizations(self[4], "weight")
        self[1] = nn.Identity()


class Forgetting(Plain):
    """Has a running mean that is not in its `state_dict`, and drops it when it loads."""

    def __init__(self):
        super().__init__()
        self.register_buffer("mean", torch.zeros(6), persistent=False)
        self.changing_state = ["mean"]
        self.register_load_state_dict_post_hook(lambda module, keys: setattr(module, "mean", None))

    def forward(self, x):
        if self.mean is None:
            self.mean = x.new_zeros(6)
        if self.training:
            self.mean.lerp_(x.mean(0), 0.5)
        return super().forward(x) * (1 + self.mean.sum())


class Averaging(Plain):
    """Saves the average of a bias, once it has trained."""

    average = None

    def forward(self, x):
        if self.training:
            bias = self[2].bias.detach()
            self.average = bias.clone() if self.average is None else self.average.lerp(bias, 0.1)
        return super().forward(x)

    def state_dict(self, **keywords):
        state = super().state_dict(**keywords)
        if self.average is not None:
            state["2.bias"] = self.average
        return state


class Recurrent(nn.Module):
    """Loads with `assign=True`. A recurrent layer keeps a list of its weights beside its parameters."""

    def __init__(self, layer):
        super().__init__()
        torch.manual_seed(0)
        self.layer = layer(6, 3)

    def forward(self, x):
        return self.layer(x[None])[0][0]

    def load_state_dict(self, state):
        super().load_state_dict(state, assign=True)


class Flagging(nn.Sequential):
    """Its hook makes a `change`, and sets flags in several places. Each flag changes the outputs."""

    def __init__(self, change, hook="post"):
        torch.manual_seed(0)
        super().__init__(nn.Linear(6, 3), nn.Tanh())
        self.register_buffer("shift", torch.zeros(3))
        self.register_buffer("cache", torch.zeros(3), persistent=False)
        self.change = change
        self.flag = False
        self.notes = []
        self.config = SimpleNamespace(flag=False)
        getattr(self, f"register_load_state_dict_{hook}_hook")(Flagging._load)

    def _load(self, *_):
        self.change(self)
        self.flag = self.config.flag = True
        self.notes.append("loaded")
        self.cache.fill_(1)

    def count_flags(self):
        return self.flag + self.config.flag + bool(self.notes) + bool(self.cache.any())

    def forward(self, x):
        return super().forward(x) * (1 + self.count_flags()) + self.shift


class FlaggingCounter(Flagging):
    """Has extra state too, which nnlo loads apart from the tensors."""

    steps = 0

    def forward(self, x):
        self.steps += self.training
        return super().forward(x) * (1 + self.steps / 10)

    def get_extra_state(self):
        return self.steps

    def set_extra_state(self, state):
        self.steps = state


class RebuildingNorm(nn.Sequential):
    """Builds its BatchNorm layer anew when it loads."""

    def __init__(self):
        torch.manual_seed(0)
        super().__init__(nn.Linear(6, 3), nn.BatchNorm1d(3))

    def _load_from_state_dict(self, *arguments):
        self[1] = nn.BatchNorm1d(3).to(self[0].weight.device)
        super()._load_from_state_dict(*arguments)
