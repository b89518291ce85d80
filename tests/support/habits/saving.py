"""Habits: saving and loading."""

import copy
import math

import safetensors.torch
import torch

from tests.support.habits.script import Script
from tests.support.habits.validation import ValidationBySums


class SaveWholeModule(Script):
    def end_epoch(self):
        super().end_epoch()
        if self.run.is_main:
            torch.save(self.model, self.folder / "module.pt")
            self.report("module", torch.load(self.folder / "module.pt", weights_only=False).state_dict())


class Safetensors(Script):
    def end_epoch(self):
        super().end_epoch()
        if self.run.is_main:
            path = str(self.folder / "model.safetensors")
            safetensors.torch.save_model(self.model, path)
            self.report("safetensors", safetensors.torch.load_file(path))


class BestWeights(ValidationBySums):
    def before_training(self):
        self.run.state["error"] = math.inf
        super().before_training()

    def end_epoch(self):
        super().end_epoch()
        if self.val_error < self.run.state["error"] and self.epoch < 2:  # so that the best weights are not the last
            self.run.state["error"] = self.val_error
            self.run.state["weights"] = copy.deepcopy(self.model.state_dict())

    def after_training(self):
        if self.run.state["error"] < math.inf:
            self.model.load_state_dict(self.run.state["weights"])
        super().after_training()


class OwnCheckpoint(Script):
    """The first worker saves the model and the optimizer, and all workers load them."""

    needs = ("applying",)
    suits_all_modes = False

    def end_epoch(self):
        super().end_epoch()
        path = self.folder / f"epoch{self.epoch}.pt"
        if self.run.is_main:
            torch.save([self.model.state_dict(), self.optimizer.state_dict()], path)
        self.run.barrier()
        weights, state = torch.load(path)
        self.model.load_state_dict(weights)
        self.optimizer.load_state_dict(state)


class FirstWorkerLoads(Script):
    """Only the first worker has the optimizer's state before `prepare`, as under Horovod."""

    needs = ("optimizer", "used parameters")

    def prepare(self):
        if self.run.is_main and self.case.mode == "allreduce":
            for parameter in self.model.parameters():
                self.optimizer.state[parameter]["momentum_buffer"] = 0.1 * parameter.detach()
        super().prepare()
