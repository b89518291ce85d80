"""Lookahead in the ways in which it is usually written, and a scheduler that holds others."""

from collections import defaultdict

import torch
from torch.optim import Adam, Optimizer, lr_scheduler


class Lookahead(Optimizer):
    """Calls `Optimizer.__init__`, and inherits a `state_dict` without the inner optimizer's state."""

    steps = 0

    def __init__(self, groups, lr):
        self.inner = Adam(groups, lr)
        self.set_up()

    def set_up(self):
        super().__init__(self.inner.param_groups, self.inner.defaults)

    def list_fast(self):
        return [parameter for group in self.param_groups for parameter in group["params"]]

    def find_slow(self, index, fast):
        return self.state[fast].setdefault("slow", fast.clone())

    def zero_grad(self):
        self.inner.zero_grad()

    @torch.no_grad()
    def step(self):
        self.inner.step()
        self.steps += 1
        for index, fast in enumerate(self.list_fast()):
            if self.steps % 2 == 0 and fast.grad is not None:
                fast.copy_(self.find_slow(index, fast).lerp_(fast, 0.5))


class Uninitialized(Lookahead):
    """Has neither hooks nor `defaults`, and groups that cannot be assigned."""

    param_groups = property(lambda self: self.inner.param_groups)
    step = Lookahead.step  # before torch adds the hooks

    def set_up(self):
        self.state = defaultdict(dict)


class Delegating(Lookahead):
    """Has a `state_dict` without the slow weights."""

    def state_dict(self):
        return self.inner.state_dict()

    def load_state_dict(self, state):
        self.inner.load_state_dict(state)


class WithList(Uninitialized):
    state = property(lambda self: self.inner.state)

    def set_up(self):
        self.slow = [fast.detach().clone() for fast in self.list_fast()]

    def find_slow(self, index, fast):
        return self.slow[index]


class WithTable(Lookahead):
    def set_up(self):
        super().set_up()
        self.slow = {}

    def find_slow(self, index, fast):
        return self.slow.setdefault(fast, fast.clone())

    def state_dict(self):
        return {"fast": self.inner.state_dict(), "slow": self.slow}


class WithInnerInDict(Lookahead):
    inner = property(lambda self: self.parts["inner"], lambda self, inner: setattr(self, "parts", {"inner": inner}))


class Stateless(WithList):
    """Has no `state` at all."""

    state = property()


class WithOwnFormat(Uninitialized):
    """Only its `state_dict` can save its count."""

    steps = property(lambda self: len(self.log), lambda self, _: self.log.append("step"))

    def set_up(self):
        super().set_up()
        self.log = []

    def state_dict(self):
        return {"log": self.log}

    def load_state_dict(self, state):
        self.log = list(state["log"])


WRAPPERS = (Lookahead, Uninitialized, Delegating, WithList, WithTable, WithInnerInDict)


class Phases(lr_scheduler.LRScheduler):
    def __init__(self, optimizer):
        self.optimizer = optimizer
        self.last_epoch = 0
        self.phases = [lr_scheduler.StepLR(optimizer, 1, 0.9), lr_scheduler.LambdaLR(optimizer, lambda n: 1 / (n + 1))]
        self.current = self.phases[0]

    def step(self):
        self.last_epoch += 1
        if self.last_epoch == 2:
            self.current = self.choose_next()
        self.current.step()

    def choose_next(self):
        return self.phases[1]


class LatePhase(Phases):
    def choose_next(self):
        return lr_scheduler.ExponentialLR(self.optimizer, 0.5)
